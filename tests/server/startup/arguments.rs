//! Ports and data directories that are in use, and missing tokens.

use std::ffi::OsStr;
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::thread;

use socket2::{Domain, Socket, Type};
use ticketing_harness::process::{
    EXIT_DATA_DIR, EXIT_LISTEN, EXIT_USAGE, run_to_exit, temp_dir, ticketing,
};
use ticketing_harness::{Options, RawClient, Server, wait_until};

#[test]
fn rejects_ports_in_use() {
    let first = Server::start(Options::shards(2));
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
    let foreign = listener.local_addr().expect("local address");
    // The kernel would allow sharing a port that another program opened with SO_REUSEPORT.
    let sharing = Socket::new(Domain::IPV4, Type::STREAM, None).expect("socket");
    sharing.set_reuse_port(true).expect("set socket option");
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    sharing.bind(&any_port.into()).expect("bind");
    sharing.listen(1).expect("listening");
    let shared = sharing.local_addr().expect("local address").as_socket();
    const TAKEN: &str = "another process is listening";
    // Each start waits a while for its port to become free, so run them together.
    thread::scope(|scope| {
        for (flags, remedy) in [
            (format!("--listen={}", first.address), TAKEN),
            (format!("--listen={foreign}"), TAKEN),
            (format!("--listen={}", shared.expect("address")), TAKEN),
            (
                format!("--listen={any_port} --admin={foreign}"),
                "choose another",
            ),
        ] {
            scope.spawn(move || assert_refused(&flags, temp_dir().path(), EXIT_LISTEN, remedy));
        }
    });
    RawClient::connect(first.address).assert_usable();
}

#[test]
fn rejects_data_dir_in_use() {
    let first = Server::start(Options::shards(2));
    let mut client = RawClient::connect(first.address);
    let token = client.hold("key", 60);
    let stderr = assert_refused(
        "--listen=127.0.0.1:0",
        &first.data_dir(),
        EXIT_DATA_DIR,
        "stop",
    );
    assert!(
        stderr.contains(&first.data_dir().display().to_string()),
        "{stderr}"
    );
    client.release_held("key", token);
}

#[test]
fn rejects_directory_with_foreign_files() {
    let dir = tempfile::tempdir().expect("create directory");
    let file = dir.path().join("precious.txt");
    fs::write(&file, "user data").expect("write file");
    assert_refused(
        "--listen=127.0.0.1:0",
        dir.path(),
        EXIT_DATA_DIR,
        "directory",
    );
    assert_eq!(fs::read_to_string(&file).expect("read file"), "user data");
    let entries: Vec<_> = fs::read_dir(dir.path()).expect("read").collect();
    assert_eq!(entries.len(), 1, "{entries:?}");
}

#[test]
fn public_address_requires_a_16_byte_token() {
    let dir = tempfile::tempdir().expect("create directory");
    let data = dir.path().join("data");
    for (listen, token, expected) in [
        ("0.0.0.0:0", &b""[..], "requires a client token"),
        ("0.0.0.0:0", b"15-bytes-is-bad", "has 15 bytes"),
        // Treating a non-UTF-8 token as absent would disable authentication on loopback.
        ("127.0.0.1:0", b"\xff\xfe", "has 2 bytes"),
    ] {
        let mut command = ticketing();
        command
            .args(["serve", "--listen", listen, "--data-dir"])
            .arg(&data);
        let output = run_to_exit(command.env("TICKETING_CLIENT_TOKEN", OsStr::from_bytes(token)));
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(EXIT_USAGE), "{stderr}");
        assert!(
            stderr.contains(expected) && stderr.contains("TICKETING_CLIENT_TOKEN"),
            "{stderr}"
        );
    }
    assert!(!data.exists(), "a failed start created the data directory");

    let token = "16-bytes-is-fine";
    let server = Server::start(
        Options::shards(1)
            .listen("0.0.0.0:0")
            .token(token)
            .settings("allow_cleartext = true"),
    );
    let address = ([127, 0, 0, 1], server.address.port()).into();
    RawClient::connect_with(address, token.as_bytes()).assert_usable();
    // Listening on a public address without TLS logs a warning; listening on loopback does not.
    wait_until("the missing TLS is logged", || {
        let stderr = server.stderr();
        stderr.contains("WARN") && stderr.contains("not encrypted")
    });
    let loopback = Server::start(Options::shards(1));
    assert!(
        !loopback.stderr().contains("not encrypted"),
        "{}",
        loopback.stderr()
    );
}

/// Asserts that `serve` exits with `code` and mentions `remedy`. Returns its stderr.
fn assert_refused(flags: &str, data_dir: &Path, code: i32, remedy: &str) -> String {
    let mut command = ticketing();
    command
        .args(["serve", "--shards=1", "--data-dir"])
        .arg(data_dir);
    let output = run_to_exit(command.args(flags.split(' ')));
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    assert!(stderr.contains(remedy), "no remedy in: {stderr}");
    assert!(output.stdout.is_empty(), "{output:?}");
    stderr
}
