//! Web pages, bearer tokens, TLS and refused configurations.

use std::io::{BufReader, Write as _};
use std::net::TcpStream;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tempfile::NamedTempFile;
use ticketing_harness::gateway::{Caller, post};
use ticketing_harness::process::{
    EXIT_LISTEN, EXIT_USAGE, binary, clean_command, run_to_exit, ticketing,
};
use ticketing_harness::{
    Certificate, Gateway, Options, RawClient, Server, Signal, raw, wait_until,
};

use super::{start, start_overriding, waiting};

const TOKEN: &str = "the-first-bearer-token";

fn connect_tls(
    gateway: &Gateway,
    certificate: &Certificate,
) -> Caller<StreamOwned<ClientConnection, TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_file(&certificate.file).unwrap())
        .unwrap();
    let config =
        ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    let config = config
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let session = ClientConnection::new(config.into(), gateway.address.ip().into()).unwrap();
    Caller(BufReader::new(StreamOwned::new(
        session,
        raw::open(gateway.address).unwrap(),
    )))
}

fn token_file(token: &str) -> (NamedTempFile, String) {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, token).unwrap();
    let flag = format!("--bearer-token-file={}", file.path().display());
    (file, flag)
}

#[test]
fn web_pages_are_refused() {
    let (server, gateway) = start(&[]);
    let call = |request: &str| gateway.connect().call(request);
    for header in [
        "origin: https://evil.example\r\n",
        "origin: null\r\n",
        "origin: http://localhost:3000\r\n",
        "sec-fetch-site: same-site\r\n",
        "x-forwarded-for: 192.0.2.1\r\n",
        "host: rebound.example:8225\r\n",
    ] {
        call(&post("acquire", header, waiting("seat"))).assert_problem(403, "forbidden", "");
        call(&post("release", header, "{}")).assert_problem(403, "forbidden", "");
        call(&format!("GET /metrics HTTP/1.1\r\n{header}\r\n")).assert_problem(
            403,
            "forbidden",
            "",
        );
    }
    for form in ["text/plain", "text/plain; application/json", ""] {
        let request = post("acquire", "", waiting("seat")).replace("application/json", form);
        call(&request).assert_problem(415, "invalid", "Content-Type");
    }
    let preflight = call("OPTIONS /v1/acquire HTTP/1.1\r\norigin: null\r\n\r\n");
    assert!(preflight.status == 405 && !preflight.head.contains("access-control"));
    assert_eq!(server.metric("locks_held"), 0);
    // As Node.js's `fetch` sends.
    call(&post(
        "acquire",
        "host: localhost:8225\r\nsec-fetch-mode: cors\r\n",
        waiting("seat"),
    ))
    .token();
}

#[test]
fn certificate_is_renewed_without_a_signal_and_decides_readiness() {
    let certificate = Certificate::loopback();
    let (_server, gateway) = super::start_overriding(
        "file_check_interval_ms = 100",
        &[
            &format!("--tls-cert={}", certificate.file.display()),
            &format!("--tls-key={}", certificate.key_file.display()),
        ],
    );
    let readiness = |caller: &mut Caller<_>| caller.call("GET /readyz HTTP/1.1\r\n\r\n");
    let mut open = connect_tls(&gateway, &certificate);
    assert_eq!(readiness(&mut open).status, 200);
    certificate.replace_with(&Certificate::valid_during("other.test", -60..86_400));
    wait_until("another host's certificate is refused", || {
        gateway.log().contains("no longer has the name")
    });
    certificate.expire_in_use(|| gateway.log().contains("loaded a renewed"));
    wait_until("the expiry shows", || {
        readiness(&mut open).body.contains("has expired")
    });
    certificate.replace_with(&Certificate::loopback());
    wait_until("the gateway is ready", || {
        readiness(&mut open).status == 200
    });
    assert_eq!(
        readiness(&mut connect_tls(&gateway, &certificate)).status,
        200
    );
}

#[test]
fn token_and_certificate_are_required_and_reloaded() {
    let certificate = Certificate::loopback();
    let (file, flag) = token_file(&format!("{TOKEN}\n"));
    let (_server, gateway) = start(&[
        &flag,
        &format!("--tls-cert={}", certificate.file.display()),
        &format!("--tls-key={}", certificate.key_file.display()),
    ]);
    let connect = || connect_tls(&gateway, &certificate);
    let acquire = |key, token| {
        post(
            "acquire",
            &format!("host: locks.example\r\nauthorization: bearer {token}\r\n"),
            waiting(key),
        )
    };
    let reload = |token, logged| {
        std::fs::write(&file, token).unwrap();
        gateway.process.signal(Signal::HUP);
        wait_until(logged, || gateway.log().contains(logged));
    };
    gateway
        .connect()
        .call(&acquire("a", TOKEN))
        .assert_problem(400, "invalid", "https://");
    for request in [
        &acquire("a", ""),
        &acquire("a", &TOKEN[1..]),
        &post("release", "", "{}"),
        "GET /metrics HTTP/1.1\r\n\r\n",
    ] {
        connect()
            .call(request)
            .assert_problem(401, "unauthorized", "Bearer");
    }
    assert_eq!(connect().call("GET /healthz HTTP/1.1\r\n\r\n").status, 200);

    reload("", "reload failed");
    let mut open = connect();
    open.call(&acquire("a", TOKEN)).token();
    certificate.replace_with(&Certificate::loopback());
    reload("the-second-bearer-token", "reloaded");
    assert_eq!(open.call(&acquire("b", TOKEN)).status, 401);
    connect()
        .call(&acquire("b", "the-second-bearer-token"))
        .token();
    let log = gateway.log();
    assert!(
        log.contains("authentication failed") && !log.contains(&TOKEN[1..]),
        "{log}"
    );
}

#[test]
fn close_notify_cancels_an_acquire() {
    let certificate = Certificate::loopback();
    let (server, gateway) = start(&[
        &format!("--tls-cert={}", certificate.file.display()),
        &format!("--tls-key={}", certificate.key_file.display()),
    ]);
    let acquire = post("acquire", "", waiting("seat"));
    connect_tls(&gateway, &certificate).call(&acquire).token();
    for unread in ["", "GET /healthz HTTP/1.1\r\n\r\n"] {
        let mut caller = connect_tls(&gateway, &certificate);
        caller.send(&acquire);
        server.wait_metric("waiting", 1);
        caller.send(unread);
        caller.0.get_mut().conn.send_close_notify();
        caller.0.get_mut().flush().unwrap();
        server.wait_metric("waiting", 0);
    }
}

#[test]
fn revoking_a_token_ends_only_its_waits() {
    let tokens = [TOKEN, "the-second-bearer-token"];
    let [(file, first), (_file, second)] = tokens.map(token_file);
    let (server, gateway) = start(&[&first, &second]);
    let mut holder = RawClient::connect(server.address);
    let held = holder.hold("seat", 250);
    let [mut revoked, mut kept] = tokens.map(|token| {
        let mut caller = gateway.connect();
        let header = format!("authorization: bearer {token}\r\n");
        caller.send(&post("acquire", &header, waiting("seat")));
        caller
    });
    server.wait_metric("waiting", 2);
    std::fs::write(&file, "the-third-bearer-token").unwrap();
    gateway.process.signal(Signal::HUP);
    revoked
        .response()
        .assert_problem(401, "unauthorized", "revoked");
    server.wait_metric("waiting", 1);
    holder.release_held("seat", held);
    kept.response().token();
}

#[test]
fn only_unauthorized_requests_are_paced() {
    let (_file, flag) = token_file(TOKEN);
    let constants = "unauthorized_interval_ms = 3600000";
    let (_server, gateway) = start_overriding(constants, &[&flag]);
    let probes = |header| format!("GET /healthz HTTP/1.1\r\n{header}\r\n").repeat(100);
    let (mut anonymous, mut authorized) = (gateway.connect(), gateway.connect());
    assert_eq!(anonymous.call(&probes(String::new())).status, 200);
    authorized.send(&probes(format!("authorization: bearer {TOKEN}\r\n")));
    assert!((0..100).all(|_| authorized.response().status == 200));
    anonymous.0.get_ref().set_nonblocking(true).unwrap();
    assert!(anonymous.try_response().is_err());
}

#[test]
fn only_authorized_connections_evict_authorized_ones() {
    let (_file, flag) = token_file(TOKEN);
    let constants = "unauthorized_interval_ms = 0";
    let (_server, gateway) = start_overriding(constants, &[&flag, "--max-connections=20"]);
    let probe = "GET /healthz HTTP/1.1\r\n\r\n";
    let scrape = format!("GET /metrics HTTP/1.1\r\nauthorization: bearer {TOKEN}\r\n\r\n");
    let open = |requests: &[&str]| {
        let mut caller = gateway.connect();
        requests.iter().for_each(|it| _ = caller.call(it));
        caller
    };
    let mut authorized = [(); 20].map(|()| open(&[&scrape, probe]));
    let _flood = [(); 100].map(|()| open(&[probe]));
    for caller in &mut authorized {
        assert_eq!(caller.call(&scrape).status, 200);
    }
    let _newest = open(&[&scrape]);
    assert!(raw::is_closed(&authorized[0].try_response().unwrap_err()));
    assert_eq!(authorized[1].call(&scrape).status, 200);
}

#[test]
fn mistakes_stop_the_start() {
    let server = Server::start(Options::in_memory());
    let taken = format!("--listen={}", server.admin);
    for (flag, token, code, message) in [
        (
            "--listen=0.0.0.0:0",
            None,
            EXIT_USAGE,
            "--bearer-token-file",
        ),
        ("--listen=0.0.0.0:0", Some(TOKEN), EXIT_USAGE, "--tls-cert"),
        ("--no-resume", Some(""), EXIT_USAGE, "at least 16"),
        (
            "--no-resume",
            Some("a token with spaces"),
            EXIT_USAGE,
            "HTTP header",
        ),
        ("--max-connections=500", None, EXIT_USAGE, "LimitNOFILE"),
        (&taken, None, EXIT_LISTEN, "in use"),
    ] {
        let mut command = clean_command("prlimit");
        command.arg("--nofile=512").arg(binary());
        command.args(["gateway", flag, "--connect", &server.address.to_string()]);
        command.args((!flag.starts_with("--listen")).then_some("--listen=127.0.0.1:0"));
        let output = run_to_exit(command.envs(token.map(|it| ("TICKETING_GATEWAY_TOKEN", it))));
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(code) && stderr.contains(message),
            "{flag}: {stderr}"
        );
    }
}

#[test]
fn refusal_by_the_server_names_the_client_token() {
    let (mut open, gateway) = start(&[]);
    let address = open.address.to_string();
    open.kill();
    let _closed = Server::start(Options::in_memory().listen(&address).token(TOKEN));
    wait_until("the gateway is refused", || {
        gateway.get("/readyz").body.contains("token")
    });
    gateway
        .call("acquire", &waiting("seat"))
        .assert_problem(424, "misconfigured", "token");
    let error = Gateway::spawn(ticketing(), &["--connect", &address]).err();
    assert!(error.expect("the start should fail").contains("token"));
}
