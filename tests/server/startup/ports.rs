//! Two servers must never listen on overlapping client addresses.

use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};

use ticketing_core::address::Host;
use ticketing_harness::process::{EXIT_LISTEN, OVERRIDES_VARIABLE, run_to_exit, ticketing};
use ticketing_harness::{
    Memlock, Options, Ports, Process, RawClient, Server, TIMEOUT, skips_without, wait_until,
};
use ticketing_node::security::port::claim_within;

const TOKEN: &str = "a-token-of-many-bytes";

fn serve(listen: &str, port: u16, data_dir: &Path) -> Command {
    let mut command = ticketing();
    command
        .args(["serve", "--allow-cleartext", "--shards", "1", "--listen"])
        .arg(format!("{listen}:{port}"))
        .arg("--data-dir")
        .arg(data_dir)
        .env("TICKETING_CLIENT_TOKEN", TOKEN);
    command
}

/// Returns a filter that passes the hosts on which this machine can listen.
fn usable_hosts() -> impl Fn(&str) -> bool {
    let has_ipv6 = !skips_without("::1");
    move |host| has_ipv6 || !host.starts_with('[')
}

fn assert_refused(listen: &str, port: u16) {
    let dir = tempfile::tempdir().expect("create directory");
    let data = dir.path().join("data");
    let output =
        run_to_exit(serve(listen, port, &data).env(OVERRIDES_VARIABLE, "claim_timeout_ms = 100"));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(
        output.status.code(),
        Some(EXIT_LISTEN),
        "{listen}:{port}: {stderr}"
    );
    assert!(
        stderr.contains(
            &listen
                .parse::<Host>()
                .expect("valid host")
                .with_port(port)
                .to_string()
        ) && stderr.contains("choose another address or port"),
        "{stderr}"
    );
    assert!(!data.exists(), "a failed start created the data directory");
}

#[test]
fn rejects_overlap_with_a_running_server() {
    let is_usable = usable_hosts();
    for (first, others) in [
        ("127.0.0.1", &["0.0.0.0", "[::]"]),
        ("0.0.0.0", &["127.0.0.1", "[::]"]),
        ("[::]", &["0.0.0.0", "[::ffff:127.0.0.1]"]),
    ] {
        if !is_usable(first) {
            continue;
        }
        let options = Options::shards(2).listen(&format!("{first}:0"));
        let server = Server::start(options.token(TOKEN).settings("allow_cleartext = true"));
        let port = server.address.port();
        for other in others.iter().filter(|it| is_usable(it)) {
            assert_refused(other, port);
        }
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        RawClient::connect_with(address, TOKEN.as_bytes()).assert_usable();
    }
}

/// A server reserves its address before log replay and listens only afterward. A second server must
/// be refused an overlapping address during that window.
#[test]
fn rejects_overlap_with_a_starting_server() {
    let is_usable = usable_hosts();
    for (first, other) in [
        ("127.0.0.1", "0.0.0.0"),
        ("0.0.0.0", "127.0.0.1"),
        ("127.0.0.1", "[::]"),
        ("[::]", "[::1]"),
    ] {
        if !is_usable(first) || !is_usable(other) {
            continue;
        }
        let address: SocketAddr = format!("{first}:0").parse().expect("socket address");
        let first = claim_within(address, TIMEOUT).expect("free port");
        assert_refused(other, first.address().port());
    }
}

#[test]
fn allows_same_port_on_distinct_addresses() {
    let one = Server::start(Options::shards(2));
    let port = one.address.port();
    let other = Server::start(Options::shards(2).listen(&format!("127.0.0.2:{port}")));
    assert_eq!(other.address.port(), port);
    let mut clients = [one.address, other.address].map(RawClient::connect);
    // Both clients can lock the same key, which proves that they reached different servers.
    for client in &mut clients {
        client.hold("key", 60);
    }
}

#[test]
fn listens_while_another_programs_connections_are_in_time_wait() {
    let ports = Ports::reserve();
    let address = format!("127.0.0.1:{}", ports.first);
    let previous = TcpListener::bind(&address).expect("bind");
    let client = TcpStream::connect(&address).expect("connect");
    // The side that closes first enters TIME_WAIT.
    drop(previous.accept().expect("accept"));
    drop((client, previous));
    // A child forked by another test keeps the listener open until it executes.
    ticketing_harness::wait_until("the port is free", || TcpStream::connect(&address).is_err());
    let server = Server::start(Options::shards(2).listen(&address));
    RawClient::connect(server.address).assert_usable();
}

#[test]
fn only_one_concurrent_start_gets_the_port() {
    let _memlock = Memlock::reserve(2);
    let dir = tempfile::tempdir().expect("create directory");
    let ports = Ports::reserve();
    let (port, is_usable) = (ports.first, usable_hosts());
    let mut running: Vec<Process> = ["0.0.0.0", "127.0.0.1", "[::]", "0.0.0.0"]
        .iter()
        .filter(|it| is_usable(it))
        .enumerate()
        .map(|(number, listen)| {
            let child = serve(listen, port, &dir.path().join(number.to_string()))
                .stdin(Stdio::null())
                .stdout(Stdio::piped())
                .stderr(Stdio::null())
                .spawn();
            Process(child.expect("spawn"))
        })
        .collect();
    wait_until("all but one server have exited", || {
        running.retain_mut(|started| match started.exit_status() {
            Some(status) => {
                assert_eq!(status.code(), Some(EXIT_LISTEN));
                false
            }
            None => true,
        });
        running.len() <= 1
    });
    let mut serving = running.pop().expect("one server should still be running");
    let mut line = String::new();
    let stdout = serving.0.stdout.take().expect("piped");
    BufReader::new(stdout)
        .read_line(&mut line)
        .expect("read ready line");
    assert!(line.contains("ready"), "{line:?}");
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    RawClient::connect_with(address, TOKEN.as_bytes()).assert_usable();
}
