//! Admin commands: listing locks, force-releasing them and transferring leadership.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Output;
use std::thread;

use rustix::process::Signal;
use ticketing_core::auth::token::AuthToken;
use ticketing_harness::admin::http_get;
use ticketing_harness::process::ticketing;
use ticketing_harness::{Options, RawClient, Server, wait_until};
use ticketing_node::security::token_tls::server_config;
use ticketing_protocol::Reply;

const TOKEN: &str = "test-admin-token-one";

fn run(server: &Server, args: &[&str]) -> Output {
    ticketing()
        .args(args)
        .args(["--admin", &server.admin.to_string()])
        .env("TICKETING_ADMIN_TOKEN", TOKEN)
        .output()
        .expect("run command")
}

fn locks(server: &Server, args: &[&str]) -> Vec<serde_json::Value> {
    let output = run(server, &[&["locks", "--json"], args].concat());
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).expect("valid JSON")
}

#[test]
fn status_describes_each_node_or_why_it_cannot() {
    let server = Server::start(Options::shards(3).admin_token(TOKEN));
    RawClient::connect(server.address).hold("key", 60);
    server.wait_metric("locks_held", 1);
    let output = run(&server, &["status", "--json"]);
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).expect("valid JSON");
    let expected = serde_json::json!({
        "mode": "single", "durability": "sync", "phase": "serving", "shards": 3, "locks_held": 1, "waiting": 0,
    });
    for (field, expected) in expected.as_object().expect("object") {
        assert_eq!(&status[field], expected, "{field} of {status}");
    }

    let nodes = format!("--admin=127.0.0.1:1,{},{}", server.address, server.admin);
    let output = ticketing()
        .args(["status", &nodes])
        .output()
        .expect("run command");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("locks held 1"),
        "{output:?}"
    );
    let stderr = String::from_utf8_lossy(&output.stderr);
    let [down, client_port, summary] = Vec::from_iter(stderr.lines())[..] else {
        panic!("{stderr}");
    };
    assert!(down.contains("cannot fetch 127.0.0.1:1/status"), "{down}");
    assert!(
        client_port.contains("not its client or peer port"),
        "{client_port}"
    );
    assert_eq!(summary, "ticketing: 2 of 3 nodes did not report a status");
}

#[test]
fn lists_locks_by_waiter_count_or_key() {
    let server = Server::start(Options::shards(3).admin_token(TOKEN));
    let mut client = RawClient::connect(server.address);
    // Enough locks that each shard needs several steps to scan its table.
    for number in 0..2_500 {
        client.send_acquire(&format!("cold-{number}"), 0, 100);
    }
    for _ in 0..2_500 {
        assert!(matches!(client.reply(), Reply::Acquired { .. }));
    }
    for (key, waiting) in [("warm", 2), ("hot", 5)] {
        client.hold(key, 100);
        for _ in 0..waiting {
            client.send_acquire(key, 60, 100);
        }
    }
    server.wait_metric("waiting", 7);
    let top = locks(&server, &["--top", "3"]);
    let listed: Vec<(&str, u64)> = top
        .iter()
        .map(|lock| {
            (
                lock["key"].as_str().expect("key"),
                lock["waiting"].as_u64().expect("count"),
            )
        })
        .collect();
    assert_eq!(listed[..2], [("hot", 5), ("warm", 2)]);
    assert!(listed[2].0.starts_with("cold-") && listed[2].1 == 0 && listed.len() == 3);
    assert_eq!(locks(&server, &["--top", "10000"]).len(), 2_502);

    let one = locks(&server, &["--key", "warm"]);
    assert_eq!(
        (one.len(), &one[0]["state"], &one[0]["lease_ms"]),
        (1, &"held".into(), &100_000.into())
    );
    assert!(one[0]["lease_left_ms"].as_u64() <= Some(100_000));
    assert!(locks(&server, &["--key", "unlocked"]).is_empty());
    let output = run(&server, &["locks", "--key", "hot"]);
    let table = String::from_utf8(output.stdout).expect("valid string");
    assert_eq!(table.lines().count(), 2, "{table}");
}

#[test]
fn events_list_expiries_since_startup() {
    let mut server = Server::start(Options::shards(2));
    let expiries = |server: &Server| {
        let text = http_get(server.admin, "/events");
        let events: serde_json::Value =
            serde_json::from_str(&text.expect("valid string")).expect("valid JSON");
        assert_eq!(events["leader_changes"], serde_json::json!([]));
        events["expiries"].as_array().expect("list").clone()
    };
    let mut client = RawClient::connect(server.address);
    client.hold("kept", 200);
    let token = client.hold("seat", 1);
    let set = client.acquire_set(&["a", "b", "c", "d", "e"], 0, 1);
    let Reply::SetAcquired { token: set, .. } = set else {
        panic!("{set:?}");
    };
    wait_until("both leases have expired", || expiries(&server).len() == 2);
    let mut found: Vec<_> = expiries(&server)
        .iter()
        .map(|expiry| (expiry["token"].clone(), expiry["key"].clone()))
        .collect();
    found.sort_by_key(|(token, _)| token.as_u64());
    assert_eq!(
        found,
        [(token.into(), "seat".into()), (set.into(), "a".into())]
    );
    // Expiries replayed from the log at startup are not reported as events.
    server.kill();
    server.restart();
    assert!(expiries(&server).is_empty());
}

#[test]
fn force_release_checks_the_token_and_is_audited() {
    let server = Server::start(Options::shards(2).admin_token(TOKEN));
    let mut client = RawClient::connect(server.address);
    let token = client.hold("seat", 200);
    let next = client.send_acquire("seat", 60, 100);
    server.wait_metric("waiting", 1);
    let force_release = |key: &str, token: u64| {
        let token = token.to_string();
        let reason = ["--reason", "holder crashed"];
        run(
            &server,
            &[&["force-release", key, "--token", &token], &reason[..]].concat(),
        )
    };

    let wrong = force_release("seat", token + 1);
    assert_eq!(wrong.status.code(), Some(1), "{wrong:?}");
    assert!(String::from_utf8_lossy(&wrong.stderr).contains("not held with that token"));
    client.assert_silent(std::time::Duration::from_millis(100));

    let done = force_release("seat", token);
    assert!(done.status.success(), "{done:?}");
    let Reply::Acquired {
        request_id,
        token: second,
    } = client.reply()
    else {
        panic!("the next waiter was not granted the lock");
    };
    assert!(request_id == next && second > token);
    assert!(matches!(
        client.release("seat", token),
        Reply::NotFound { .. }
    ));
    assert_eq!(server.metric("force_releases"), 1);

    // A force-release identifies a key set by its first key.
    let set = client.acquire_set(&["a", "b", "c"], 0, 100);
    let Reply::SetAcquired { token: set, .. } = set else {
        panic!("{set:?}");
    };
    let part = force_release("b", set);
    assert!(String::from_utf8_lossy(&part.stderr).contains("part of a key set"));
    assert!(force_release("a", set).status.success());
    assert!(locks(&server, &["--key", "b"]).is_empty());

    let audit_log = std::fs::read_to_string(server.data_dir().join("audit.jsonl"));
    let audit_log = audit_log.expect("read audit log");
    let lines: Vec<serde_json::Value> = audit_log
        .lines()
        .map(|line| serde_json::from_str(line).expect("valid JSON"))
        .collect();
    let seat_entries: Vec<_> = lines.iter().filter(|line| line["token"] == token).collect();
    assert_eq!(
        seat_entries.len(),
        2,
        "expected a start and a completion entry: {audit_log}"
    );
    assert_eq!(seat_entries[1]["done"]["result"], "accepted");
    assert_eq!(seat_entries[0]["reason"], "holder crashed");
    assert!(!audit_log.contains(TOKEN));
}

#[test]
fn force_release_requires_the_admin_token() {
    let server = Server::start(Options::shards(2).admin_token(TOKEN));
    let mut client = RawClient::connect(server.address);
    let token = client.hold("seat", 100).to_string();
    for wrong in ["test-admin-token-onE", ""] {
        let output = ticketing()
            .args(["force-release", "seat", "--reason", "x", "--token", &token])
            .args(["--admin", &server.admin.to_string()])
            .env("TICKETING_ADMIN_TOKEN", wrong)
            .output()
            .expect("run command");
        assert!(!output.status.success(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("admin token"));
    }
    assert_eq!(server.metric("locks_held"), 1);
    assert!(!server.data_dir().join("audit.jsonl").exists());
}

#[test]
fn config_reload_can_add_an_admin_token() {
    let server = Server::start(Options::shards(2).settings("cores = \"any\""));
    let mut client = RawClient::connect(server.address);
    let token = client.hold("seat", 100).to_string();
    let args = ["force-release", "seat", "--reason", "x", "--token", &token];
    let refused = run(&server, &args);
    let stderr = String::from_utf8_lossy(&refused.stderr);
    assert_eq!(refused.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("missing or wrong"), "{stderr}");
    assert!(stderr.contains("TICKETING_ADMIN_TOKEN"), "{stderr}");

    let data = server.data_dir();
    let dir = data.parent().expect("parent directory");
    let (file, secret) = (dir.join("ticketing.toml"), dir.join("admin.token"));
    std::fs::write(&secret, TOKEN).expect("write file");
    std::fs::set_permissions(&secret, std::fs::Permissions::from_mode(0o600)).expect("chmod");
    let config = std::fs::read_to_string(&file).expect("read config");
    let config = format!("admin_token_file = \"admin.token\"\n{config}");
    std::fs::write(&file, config).expect("write file");
    server.signal(Signal::HUP);
    wait_until("the force-release succeeds", || {
        run(&server, &args).status.success()
    });
    assert_eq!(server.metric("locks_held"), 0);
}

/// Fakes an admin server on which the first leadership transfer elects the wrong node and the
/// second succeeds. Returns the number of transfer commands received.
fn serve_failed_transfer(listener: TcpListener) -> usize {
    let token = AuthToken::new(TOKEN.as_bytes(), "a test").expect("valid token");
    let mut commands = 0;
    loop {
        let (stream, _) = listener.accept().expect("connection");
        let session = rustls::ServerConnection::new(server_config(&token)).expect("TLS session");
        let mut stream = rustls::StreamOwned::new(session, stream);
        let mut lines = BufReader::new(&mut stream);
        let (mut first, mut length) = (String::new(), 0);
        lines.read_line(&mut first).expect("request");
        loop {
            let mut line = String::new();
            lines.read_line(&mut line).expect("header");
            let line = line.trim().to_ascii_lowercase();
            if let Some(bytes) = line.strip_prefix("content-length:") {
                length = bytes.trim().parse().expect("length");
            } else if line.is_empty() {
                break;
            }
        }
        lines
            .take(length)
            .read_to_end(&mut Vec::new())
            .expect("body");
        let is_command = first.starts_with("POST /commands");
        commands += usize::from(is_command);
        let leader = if commands < 2 { 2 } else { 1 };
        let response = if is_command && commands == 1 {
            serde_json::json!({ "result": "accepted" })
        } else if is_command {
            serde_json::json!({ "result": "not-leader", "leader_slot": leader })
        } else {
            serde_json::json!({
                "version": "0", "mode": "cluster", "durability": "sync", "phase": "serving", "shards": 1,
                "connections": 0, "locks_held": 0, "waiting": 0, "members": [],
                "cluster": {
                    "cluster_id": "", "identity_fingerprint": "", "slot": 0, "leader_slot": leader,
                    "is_ready": true, "config_index": 1, "config_committed": true,
                },
            })
        };
        let body = response.to_string();
        let head = format!(
            "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all((head + &body).as_bytes()).expect("send");
        if !is_command && leader == 1 {
            return commands;
        }
    }
}

#[test]
fn retries_a_transfer_that_elected_another_node() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
    let admin = listener.local_addr().expect("socket address").to_string();
    let node = thread::spawn(move || serve_failed_transfer(listener));
    let output = ticketing()
        .args(["transfer-leader", "--to", "1", "--admin", &admin])
        .env("TICKETING_ADMIN_TOKEN", TOKEN)
        .output()
        .expect("run command");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "slot 1 is the leader\n"
    );
    assert!(node.join().expect("join thread") >= 2);
}
