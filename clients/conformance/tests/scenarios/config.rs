//! `client.toml`, authentication and TLS.

use ticketing_harness::fake::Handshake;
use ticketing_harness::{Certificate, Server, wait_until};

use crate::driver::{Config, Driver, LEASE_MS};
use crate::script::Script;
use crate::server_options;

const TOKEN: &str = "the-secret-client-token";
const WRONG_TOKEN: &str = "another-secret-token";

#[test]
fn reads_toml_with_a_host_name_and_a_relative_token_file() {
    let server = Server::start(server_options().token(TOKEN));
    let port = server.address.port();
    let text = format!(
        "# A comment\nconnect = [\n  'localhost:{port}', # another\n]\n\ntoken_file=\"a#b\"\n"
    );
    let config = Config::new(&text).with_file("a#b", &format!("{TOKEN}\n"));
    config.start().assert_usable("k");
}

#[test]
fn wrong_token_is_refused_unless_the_environment_overrides_it() {
    let server = Server::start(server_options().token(TOKEN));
    let address = server.address.to_string();
    let config = Config::single(&address, "token_file = 'token'").with_file("token", WRONG_TOKEN);
    let client = config.start();
    let message = client
        .acquire(&["k"])
        .fails("invalid_argument", &["token", &address]);
    assert!(!message.contains(WRONG_TOKEN), "{message}");
    Driver::start(config.command().env("TICKETING_CLIENT_TOKEN", TOKEN)).assert_usable("k");
}

#[test]
fn rejects_invalid_files_without_quoting_secrets() {
    let three = "connect = ['127.0.0.1:1', '127.0.0.1:2', '127.0.0.1:3']";
    let local = |extra: &str| Config::single("127.0.0.1:1", extra);
    for (case, config) in [
        ("unknown key", local(&format!("token = '{TOKEN}'"))),
        ("syntax error", local(&format!("token_file = '{TOKEN}"))),
        ("wrong type", local("resume = 'yes'")),
        ("missing token file", local("token_file = 'missing'")),
        (
            "empty token",
            local("token_file = 't'").with_file("t", "\n"),
        ),
        ("no certificate", local("tls_ca = 'client.toml'")),
        ("no port", Config::single("127.0.0.1", "")),
        (
            "no token off loopback",
            Config::single("locks.invalid:1", ""),
        ),
        ("no identity", Config::new(three)),
        (
            "short identity",
            Config::new(&format!("{three}\nidentity = 'ab'")),
        ),
    ] {
        println!("case: {case}");
        let (_driver, startup) = Driver::spawn(&mut config.command());
        let message = startup.fails("invalid_argument", &[]);
        assert!(!message.contains(TOKEN), "{message}");
    }
}

#[test]
fn tls_verifies_the_certificate_and_the_host_name() {
    let [certificate, untrusted] = ["localhost"; 2].map(Certificate::new);
    let server = Server::start(server_options().sections(&certificate.client_section()));
    let connect = |host: &str, ca: &Certificate| {
        let address = format!("{host}:{}", server.address.port());
        Config::single(address, &format!("tls_ca = {:?}", ca.file)).start()
    };
    connect("localhost", &certificate).assert_usable("k");
    for client in [
        connect("127.0.0.1", &certificate),
        connect("localhost", &untrusted),
    ] {
        wait_until("the error names TLS", || {
            let call = client.acquire_with(&["k"], 1, LEASE_MS, 0);
            call.fails("unavailable", &[]).contains("TLS")
        });
    }
}

#[test]
fn unreachable_server_is_named_and_dialed_until_it_starts() {
    let mut server = Server::start(server_options());
    server.kill();
    let client = Driver::single(server.address, false);
    let call = client.acquire_with(&["k"], 300, LEASE_MS, 0);
    call.fails("unavailable", &[&server.address.to_string()]);
    let call = client.acquire(&["k"]);
    server.restart();
    call.ticket();
}

#[test]
fn refuses_an_unexpected_server() {
    let web_server = Handshake {
        hello: Some(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n".to_vec()),
        ..Handshake::single()
    };
    for handshake in [web_server, Handshake::slot(0)] {
        let script = Script::start([handshake]);
        let address = script.servers[0].address.to_string();
        let client = Driver::single(&address, true);
        client
            .acquire(&["k"])
            .fails("invalid_argument", &[&address]);
    }
    // The Rust client accepts addresses in any order.
    if std::env::var("DRIVER").as_deref().unwrap_or("rust") == "rust" {
        return;
    }
    let rotated = Script::start([1, 2, 0].map(Handshake::slot));
    let client = rotated.cluster_config(true).start();
    client.acquire(&["k"]).fails("invalid_argument", &[]);
}

#[test]
fn each_client_has_one_id_and_a_name() {
    let ids = [(); 2].map(|()| {
        let (script, _client) = Script::single(true);
        let hellos = script.servers[0].hellos();
        assert_eq!(hellos[0], hellos[1]);
        let (id, name) = &hellos[0];
        assert!(name.contains(':'), "{name} is not host:pid");
        *id
    });
    assert_ne!(ids[0], ids[1]);
}
