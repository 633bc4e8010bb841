//! Obsolete TLS versions, plaintext clients and unusable certificate files.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use ticketing_harness::cluster::extend_config;
use ticketing_harness::process::{EXIT_USAGE, run, ticketing};
use ticketing_harness::{Certificate, Cluster, Gateway, Options, Result, Server};

use super::wire::replay;

const TLS_1_2: u16 = 0x0303;
const HANDSHAKE: u8 = 22;
const ALERT: u8 = 21;
const PROTOCOL_VERSION: u8 = 70;

fn length_prefixed(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u16).to_be_bytes(), bytes].concat()
}

fn extension(kind: u16, body: &[u8]) -> Vec<u8> {
    [&kind.to_be_bytes()[..], &length_prefixed(body)].concat()
}

/// A ClientHello whose highest supported version is `newest` (RFC 5246, 7.4.1.2).
fn client_hello(newest: u16) -> Vec<u8> {
    let suites = [0xc02b_u16, 0xc02c, 0xc02f, 0xc030, 0xc009, 0xc013, 0x002f];
    let suites: Vec<u8> = suites
        .iter()
        .flat_map(|suite| suite.to_be_bytes())
        .collect();
    let extensions = [
        // The TLS extensions supported_groups (10), ec_point_formats (11) and signature_algorithms
        // (13).
        extension(10, &length_prefixed(&[0, 0x1d, 0, 0x17])),
        extension(11, &[1, 0]),
        extension(13, &length_prefixed(&[4, 3, 8, 4, 4, 1])),
    ];
    let body = [
        &newest.to_be_bytes()[..],
        &[7; 32],
        &[0],
        &length_prefixed(&suites),
        &[1, 0],
        &length_prefixed(&extensions.concat()),
    ]
    .concat();
    let message = [&[1, 0][..], &length_prefixed(&body)].concat();
    [&[HANDSHAKE, 3, 1][..], &length_prefixed(&message)].concat()
}

#[test]
fn rejects_versions_below_1_2() -> Result {
    let certificate = Certificate::loopback();
    let server = Server::start(Options::shards(2).sections(&certificate.client_section()));
    let mut cluster = Cluster::create()?;
    extend_config(&cluster.node_dir(0), &certificate.peer_section(false))?;
    cluster.start_node(0)?;
    for address in [server.address, cluster.peer(0)] {
        for old in [0x0300, 0x0301, 0x0302] {
            let received = replay(address, &client_hello(old));
            let refusal = (received[0], received.last());
            assert_eq!(
                refusal,
                (ALERT, Some(&PROTOCOL_VERSION)),
                "{old:#x}: {received:?}"
            );
        }
        // As a control, check that the same ClientHello is accepted with TLS 1.2. It is sent twice
        // only to make the server close the connection, which `replay` waits for.
        let twice = [client_hello(TLS_1_2), client_hello(TLS_1_2)].concat();
        assert_eq!(replay(address, &twice)[0], HANDSHAKE);
    }
    Ok(())
}

#[test]
fn plaintext_client_gets_no_hello() {
    let certificate = Certificate::loopback();
    let server = Server::start(Options::shards(2).sections(&certificate.client_section()));
    let received = replay(server.address, &[b'A'; 64]);
    assert!(!received.windows(7).any(|bytes| bytes == b"TCKCLI3"));
}

#[test]
fn the_gateway_refuses_a_token_without_tls_whether_right_or_wrong() {
    const TOKEN: &str = "the-gateways-bearer-token";
    let (certificate, server) = (Certificate::loopback(), Server::start(Options::in_memory()));
    let mut command = ticketing();
    command.env("TICKETING_GATEWAY_TOKEN", TOKEN);
    let flags = [
        "--listen=127.0.0.1:0",
        &format!("--connect={}", server.address),
        &format!("--tls-cert={}", certificate.file.display()),
        &format!("--tls-key={}", certificate.key_file.display()),
    ];
    let gateway = Gateway::spawn(command, &flags).expect("start the gateway");
    let [right, wrong] = [TOKEN, "a-wrong-token"].map(|token| {
        let request = format!("GET /metrics HTTP/1.1\r\nAuthorization: Bearer {token}\r\n\r\n");
        gateway.connect().call(&request)
    });
    right.assert_problem(400, "invalid", "a token was sent without TLS");
    assert_eq!((right.status, right.body), (wrong.status, wrong.body));
}

#[test]
fn rejects_readable_key_and_empty_certificate() {
    let certificate = Certificate::loopback();
    let config = certificate.file.with_file_name("ticketing.toml");
    let text = "mode = \"single\"\nlisten = \"127.0.0.1:0\"\ndata_dir = \"d\"\n\
                [tls]\ncertificate_file = \"node.pem\"\nkey_file = \"node.key\"\n";
    fs::write(&config, text).expect("write config");
    let check = |key_mode, code, message| {
        fs::set_permissions(&certificate.key_file, fs::Permissions::from_mode(key_mode))
            .expect("chmod");
        let output = run(&["check-config", &config.to_string_lossy()]);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{stderr}");
        assert!(stderr.contains(message), "{stderr}");
    };
    check(0o600, 0, "");
    check(0o644, EXIT_USAGE, "chmod 600");
    match rustix::process::geteuid().is_root() {
        true => check(0o440, 0, ""),
        false => check(0o440, EXIT_USAGE, "440 if root owns it"),
    }
    fs::write(&certificate.file, "nothing\n").expect("write certificate");
    check(0o600, EXIT_USAGE, "no certificate");
}
