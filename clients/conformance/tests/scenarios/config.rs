//! `client.toml`, authentication and TLS.

use std::thread::sleep;

use ticketing_harness::fake::Handshake;
use ticketing_harness::{Certificate, Server, millis, wait_until};

use crate::driver::{Config, Driver, LEASE_MS};
use crate::script::Script;
use crate::server_options;

const TOKEN: &str = "the-secret-client-token";
const WRONG_TOKEN: &str = "another-secret-token";

/// The wait exceeds the runner's timeout, so a client that waits it out fails the scenario.
#[track_caller]
fn assert_misconfigured(client: &Driver, words: &[&str]) -> String {
    client
        .acquire_with(&["k"], 255_000, LEASE_MS, 0)
        .fails("invalid_argument", words)
}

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
    let message = assert_misconfigured(&client, &["token", &address]);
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
        ("wrong type", local(&format!("resume = '{TOKEN}'"))),
        (
            "token as its file",
            local(&format!("token_file = '{TOKEN}'")),
        ),
        ("token as the CA", local(&format!("tls_ca = '{TOKEN}'"))),
        ("token as an address", Config::single(TOKEN, "")),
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
        assert_misconfigured(&client, &["TLS", "tls_ca"]);
    }
}

#[test]
fn tls_on_only_one_side_is_a_configuration_error() {
    let certificate = Certificate::loopback();
    let ca = format!("tls_ca = {:?}", certificate.file);
    for (section, setting) in [(&*certificate.client_section(), ""), ("", &*ca)] {
        let server = Server::start(server_options().sections(section));
        let client = Config::single(server.address, setting).start();
        assert_misconfigured(&client, &["TLS", "tls_ca", &server.address.to_string()]);
    }
}

#[test]
fn recovers_once_the_server_has_the_right_certificate() {
    let [served, trusted] = [(); 2].map(|()| Certificate::loopback());
    let server = Server::start(server_options().sections(&served.client_section()));
    let client = Config::single(server.address, &format!("tls_ca = {:?}", trusted.file)).start();
    assert_misconfigured(&client, &["tls_ca"]);
    served.replace_with(&trusted);
    server.reload();
    wait_until("an acquire succeeds", || {
        sleep(millis(100));
        client
            .acquire(&["k"])
            .ticket_unless("invalid_argument")
            .is_some()
    });
}

#[test]
fn refusal_is_final_only_if_every_seed_refuses() {
    let refusing = |slot| Handshake {
        token: TOKEN.into(),
        ..Handshake::slot(slot)
    };
    let closing = Handshake {
        closes: true,
        ..Handshake::slot(0)
    };
    let script = Script::start([closing, refusing(1)]);
    let client = script.cluster_config(true).start();
    client.wait_unavailable(&["token"]);
    script.servers[0].set_handshake(Handshake::slot(0));
    script.hold(&client, "k");
    script.servers[0].set_handshake(refusing(0));
    assert_misconfigured(&script.cluster_config(true).start(), &["token", "identity"]);
}

#[test]
fn closing_or_silent_server_is_no_configuration_error() {
    let certificate = Certificate::loopback();
    for (closes, setting) in [
        (true, format!("tls_ca = {:?}", certificate.file)),
        (false, String::new()),
    ] {
        let script = Script::start([Handshake {
            closes,
            is_silent: !closes,
            ..Handshake::single()
        }]);
        let server = &script.servers[0];
        let client = Config::single(server.address, &setting).start();
        wait_until("the client redials or probes", || {
            server.accepted().len() >= 4
        });
        client.wait_unavailable(&[&server.address.to_string()]);
    }
}

#[test]
fn key_outside_the_credential_is_denied() {
    let server = Server::start(server_options().token(TOKEN));
    let token = server.add_credential("shop", "--prefix shop/");
    let client = Config::single(server.address, "token_file = 't'")
        .with_file("t", &token)
        .start();
    for keys in [&["other"][..], &["shop/a", "z=shared"]] {
        client.acquire(keys).fails("permission_denied", &[]);
    }
    client
        .release_token(7, &["other"])
        .fails("permission_denied", &[]);
    client.assert_usable("shop/a");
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
    for (handshake, setting) in [(web_server, "connect"), (Handshake::slot(0), "identity")] {
        let script = Script::start([handshake]);
        let address = script.servers[0].address.to_string();
        assert_misconfigured(&Driver::single(&address, true), &[&address, setting]);
    }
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
