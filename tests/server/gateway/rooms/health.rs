//! Health checks of shops that misbehave.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use rustls::{ServerConfig, ServerConnection, StreamOwned};
use ticketing_harness::process::{OVERRIDES_VARIABLE, ticketing_with_mount};
use ticketing_harness::{Certificate, wait_until};
use ticketing_security::tls::Acceptor;

use super::*;

fn start_shop(tls: Option<Arc<ServerConfig>>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let session = tls.clone().map(|it| ServerConnection::new(it).unwrap());
            std::thread::spawn(move || match session {
                Some(session) => respond(StreamOwned::new(session, stream)),
                None => respond(stream),
            });
        }
    });
    address
}

/// The path selects the start of the response, and a part that then repeats forever.
fn respond(mut stream: impl Read + Write) -> io::Result<()> {
    const CHUNKED: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
    let mut request = [0; 4_096];
    let len = stream.read(&mut request)?;
    let request = String::from_utf8_lossy(&request[..len]);
    let page = format!("{CHUNKED}7\r\nsecretB\r\n2\r\nuy\r\n0\r\n\r\n");
    let (head, endless) = match request.split(' ').nth(1).unwrap_or_default() {
        "/" => (&*page, ""),
        "/missing" => ("HTTP/1.1 404 secret\r\n\r\n", "secret"),
        "/redirect" => ("HTTP/1.1 302 Found\r\nlocation: /\r\n\r\n", ""),
        "/hang" => ("", ""),
        "/stall" => (CHUNKED, ""),
        "/stream" => ("HTTP/1.1 200 OK\r\n\r\n", "secretBuy"),
        "/chunks" => (CHUNKED, "1\r\na\r\n"),
        "/headers" => ("HTTP/1.1 200 OK\r\n", "secret: 1\r\n"),
        "/continue" => ("", "HTTP/1.1 100 Continue\r\n\r\n"),
        "/padding" => (CHUNKED, "00000000"),
        "/crash" => return stream.write_all(CHUNKED.as_bytes()),
        _ => ("SSH-2.0-secret\r\n", ""),
    };
    stream.write_all(head.as_bytes())?;
    while !endless.is_empty() {
        stream.write_all(endless.repeat(1_000).as_bytes())?;
    }
    stream.read_exact(&mut [0])
}

/// The gateway trusts only `certificate`.
fn start_checking(certificate: &Certificate) -> (Server, Gateway) {
    let server = Server::start(Options::shards(8).admin_token(ADMIN_TOKEN));
    room(&server, "create sale --rate=100/s");
    let mut command = ticketing();
    command.env(OVERRIDES_VARIABLE, "room_health_interval_ms = 200");
    command
        .env("SSL_CERT_FILE", &certificate.file)
        .env_remove("SSL_CERT_DIR");
    let gateway = Gateway::spawn(command, &[LISTEN, &format!("--connect={}", server.address)]);
    (server, gateway.unwrap())
}

/// Polls the metrics, because each new visitor would take a number from the network's share.
#[track_caller]
fn wait_suspended(server: &Server, expected: bool) {
    let metric = format!("room_suspended{{room=\"sale\"}} {}", u8::from(expected));
    wait_until(&metric, || server.metrics().contains(&metric));
}

#[test]
fn a_bad_url_gets_its_cause_before_the_first_visitor_and_harms_nothing() {
    let certificates = [Certificate::loopback(), Certificate::loopback()];
    let (server, gateway) = start_checking(&certificates[0]);
    let [trusted, untrusted] = certificates.each_ref().map(|it| {
        start_shop(Some(
            Acceptor::from_files(&it.file, &it.key_file)
                .unwrap()
                .config(),
        ))
    });
    let shop = start_shop(None);
    for (url, expected) in [
        (format!("https://{trusted}"), "the check succeeds in"),
        (format!("https://{untrusted}"), "invalid peer certificate"),
        (format!("https://{shop}"), "that this port serves HTTPS"),
        ("http://127.0.0.1:1".to_owned(), "Connection refused"),
        (
            format!("http://{shop}/missing"),
            "HTTP 404 Not Found: check the URL",
        ),
        (format!("http://{shop}/redirect"), "follows no redirect"),
        (format!("http://{shop}/stream"), "exceeds 4 MiB"),
        (format!("http://{shop}/chunks"), "32768 chunks"),
        (format!("http://{shop}/headers"), "too large"),
        (format!("http://{shop}/continue"), "too large"),
        (format!("http://{shop}/padding"), "too large"),
        (format!("http://{shop}/crash"), "no valid HTTP response"),
        (format!("http://{shop}/ssh"), "no valid HTTP response"),
    ] {
        let status = room(
            &server,
            &format!("set sale --health-url={url} --health-expect=Buy --health-timeout=30s"),
        );
        assert!(
            status.contains(expected) && !status.contains("secret"),
            "{status}"
        );
    }
    for (path, expected) in [
        ("hang", "no response within 100ms"),
        ("stall", "the body did not end"),
    ] {
        room(
            &server,
            &format!("set sale --health-url=http://{shop} --health-timeout=30s"),
        );
        wait_suspended(&server, false);
        room(
            &server,
            &format!("set sale --health-url=http://{shop}/{path} --health-timeout=100ms"),
        );
        wait_until(expected, || room(&server, "status").contains(expected));
        gateway.hold(path);
        wait_suspended(&server, true);
    }
    Visitor::arrive(&gateway, "suspended");
    assert!(!gateway.log().contains("secret"));
}

#[test]
fn visitors_wait_while_the_text_is_missing_and_buyers_continue() {
    let (server, gateway) = start_checking(&Certificate::loopback());
    let mut buyer = Visitor::arrive(&gateway, "entered");
    room(
        &server,
        &format!(
            "set sale --health-url=http://{} --health-expect=Sale --health-timeout=30s",
            start_shop(None)
        ),
    );
    wait_suspended(&server, true);
    let mut visitor = Visitor::arrive(&gateway, "suspended");
    assert_eq!(visitor.poll(&gateway).json()["reason"], "text_missing");
    assert_eq!(buyer.poll(&gateway).status, 200);
    room(&server, "set sale --health-expect=Buy");
    visitor.poll_until(&gateway, "entered");
}

#[test]
#[ignore = "needs a mount namespace and ::1: make slow-tests"]
fn a_dead_ipv6_address_hides_neither_the_shop_nor_the_node() {
    let server = Server::start(Options::shards(2).admin_token(ADMIN_TOKEN));
    let ports @ [shop, node] = [start_shop(None).port(), server.address.port()];
    let _holes = ports.map(|it| raw::black_hole((std::net::Ipv6Addr::LOCALHOST, it).into()));
    let hosts = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&hosts, "::1 localhost\n127.0.0.1 localhost\n").unwrap();
    // nss_wrapper would need no namespace, but corrupts the heap when two threads resolve at once.
    let Some(command) = ticketing_with_mount(r#"mount --bind "$1" /etc/hosts"#, hosts.path())
    else {
        return;
    };
    let _gateway =
        Gateway::spawn(command, &[LISTEN, &format!("--connect=localhost:{node}")]).unwrap();
    room(
        &server,
        &format!("create sale --rate=1/s --health-url=http://localhost:{shop}/"),
    );
    wait_until("the check succeeds", || {
        room(&server, "status").contains("the check succeeds")
    });
}
