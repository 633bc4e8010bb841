//! What operators see of the locks, and taking one back: the real program with a real server.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Output;
use std::thread;

use rustix::process::Signal;
use ticketing_harness::admin::http_get;
use ticketing_harness::process::ticketing;
use ticketing_harness::{Options, RawClient, Server, wait_until};
use ticketing_protocol::Reply;

const TOKEN: &str = "operators-know-this";

fn run(server: &Server, args: &[&str]) -> Output {
    ticketing()
        .args(args)
        .args(["--admin", &server.admin.to_string()])
        .env("TICKETING_ADMIN_TOKEN", TOKEN)
        .output()
        .expect("it runs")
}

fn locks(server: &Server, args: &[&str]) -> Vec<serde_json::Value> {
    let output = run(server, &[&["locks", "--json"], args].concat());
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).expect("JSON")
}

#[test]
fn the_hottest_locks_come_first_and_one_can_be_asked_for() {
    let server = Server::start(Options::shards(3));
    let mut client = RawClient::connect(server.address);
    // More than one look takes: some are found in a later round.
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
    let shown: Vec<(&str, u64)> = top
        .iter()
        .map(|lock| {
            (
                lock["key"].as_str().expect("a key"),
                lock["waiting"].as_u64().expect("a count"),
            )
        })
        .collect();
    assert_eq!(shown[..2], [("hot", 5), ("warm", 2)]);
    assert!(shown[2].0.starts_with("cold-") && shown[2].1 == 0 && shown.len() == 3);
    assert_eq!(locks(&server, &["--top", "10000"]).len(), 2_502);

    let one = locks(&server, &["--key", "warm"]);
    assert_eq!(
        (one.len(), &one[0]["state"], &one[0]["lease_ms"]),
        (1, &"held".into(), &100_000.into())
    );
    assert!(one[0]["lease_left_ms"].as_u64() <= Some(100_000));
    assert!(locks(&server, &["--key", "nobodys"]).is_empty());
    let output = run(&server, &["locks", "--key", "hot"]);
    let table = String::from_utf8(output.stdout).expect("text");
    assert_eq!(table.lines().count(), 2, "{table}");
}

#[test]
fn leases_that_ran_out_since_the_start_are_remembered() {
    let mut server = Server::start(Options::shards(2));
    let expiries = |server: &Server| {
        let text = http_get(server.admin, "/events");
        let events: serde_json::Value = serde_json::from_str(&text.expect("text")).expect("JSON");
        assert_eq!(events["leader_changes"], serde_json::json!([]));
        events["expiries"].as_array().expect("a list").clone()
    };
    let mut client = RawClient::connect(server.address);
    client.hold("kept", 200);
    let token = client.hold("seat", 1);
    let set = client.acquire_set(&["a", "b", "c", "d", "e"], 0, 1);
    let Reply::SetAcquired { token: set, .. } = set else {
        panic!("{set:?}");
    };
    wait_until("both ran out", || expiries(&server).len() == 2);
    let mut found: Vec<_> = expiries(&server)
        .iter()
        .map(|expiry| (expiry["token"].clone(), expiry["key"].clone()))
        .collect();
    found.sort_by_key(|(token, _)| token.as_u64());
    assert_eq!(
        found,
        [(token.into(), "seat".into()), (set.into(), "a".into())]
    );
    // What is read again at a start did not happen now.
    server.kill();
    server.restart();
    assert!(expiries(&server).is_empty());
}

#[test]
fn a_lock_is_taken_back_from_exactly_that_holder_and_written_down() {
    let server = Server::start(Options::shards(2).admin_token(TOKEN));
    let mut client = RawClient::connect(server.address);
    let token = client.hold("seat", 200);
    let next = client.send_acquire("seat", 60, 100);
    server.wait_metric("waiting", 1);
    let take_back = |key: &str, token: u64| {
        let token = token.to_string();
        let reason = ["--reason", "its server burnt"];
        run(
            &server,
            &[&["force-release", key, "--token", &token], &reason[..]].concat(),
        )
    };

    let wrong = take_back("seat", token + 1);
    assert_eq!(wrong.status.code(), Some(1), "{wrong:?}");
    assert!(String::from_utf8_lossy(&wrong.stderr).contains("nobody holds that key"));
    client.assert_silent(std::time::Duration::from_millis(100));

    let done = take_back("seat", token);
    assert!(done.status.success(), "{done:?}");
    let Reply::Acquired {
        request_id,
        token: second,
    } = client.reply()
    else {
        panic!("the next in line has it");
    };
    assert!(request_id == next && second > token);
    assert!(matches!(
        client.release("seat", token),
        Reply::NotFound { .. }
    ));
    assert_eq!(server.metric("taken_back"), 1);

    // A set ends by its first key.
    let set = client.acquire_set(&["a", "b", "c"], 0, 100);
    let Reply::SetAcquired { token: set, .. } = set else {
        panic!("{set:?}");
    };
    let part = take_back("b", set);
    assert!(String::from_utf8_lossy(&part.stderr).contains("one of a set"));
    assert!(take_back("a", set).status.success());
    assert!(locks(&server, &["--key", "b"]).is_empty());

    let record = std::fs::read_to_string(server.data_dir().join("orders.jsonl"));
    let record = record.expect("a record");
    let lines: Vec<serde_json::Value> = record
        .lines()
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect();
    let of_seat: Vec<_> = lines.iter().filter(|line| line["token"] == token).collect();
    assert_eq!(of_seat.len(), 2, "begun and done: {record}");
    assert_eq!(of_seat[1]["done"]["result"], "accepted");
    assert_eq!(of_seat[0]["reason"], "its server burnt");
    assert!(!record.contains(TOKEN));
}

#[test]
fn without_the_token_nothing_is_taken_back() {
    let server = Server::start(Options::shards(1).admin_token(TOKEN));
    let mut client = RawClient::connect(server.address);
    let token = client.hold("seat", 100).to_string();
    for wrong in ["operators-know-thaT", ""] {
        let output = ticketing()
            .args(["force-release", "seat", "--reason", "x", "--token", &token])
            .args(["--admin", &server.admin.to_string()])
            .env("TICKETING_ADMIN_TOKEN", wrong)
            .output()
            .expect("it runs");
        assert!(!output.status.success(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("admin token"));
    }
    assert_eq!(server.metric("locks_held"), 1);
    assert!(!server.data_dir().join("orders.jsonl").exists());
}

#[test]
fn a_node_without_an_admin_token_says_so_and_takes_orders_once_it_has_one() {
    let server = Server::start(Options::shards(1).settings("cores = \"any\""));
    let mut client = RawClient::connect(server.address);
    let token = client.hold("seat", 100).to_string();
    let order = ["force-release", "seat", "--reason", "x", "--token", &token];
    let refused = run(&server, &order);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert_eq!(refused.status.code(), Some(1), "{said}");
    assert!(said.contains("has no admin token"), "{said}");

    let data = server.data_dir();
    let folder = data.parent().expect("the server's own");
    let (file, secret) = (folder.join("ticketing.toml"), folder.join("admin.token"));
    std::fs::write(&secret, TOKEN).expect("written");
    std::fs::set_permissions(&secret, std::fs::Permissions::from_mode(0o600)).expect("mode set");
    let config = std::fs::read_to_string(&file).expect("its configuration");
    let config = format!("admin_token_file = \"admin.token\"\n{config}");
    std::fs::write(&file, config).expect("written");
    server.signal(Signal::HUP);
    wait_until("the order is taken", || {
        run(&server, &order).status.success()
    });
    assert_eq!(server.metric("locks_held"), 0);
}

/// A node whose hand-over ends with a third one's election: it takes the first order, and hears of the wanted slot's
/// leadership only behind the second one, which it cannot take any more. Gives how many orders it got, once it has said
/// who leads.
fn loses_the_first_order(listener: TcpListener) -> usize {
    let mut orders = 0;
    loop {
        let (mut stream, _) = listener.accept().expect("a connection");
        let mut lines = BufReader::new(stream.try_clone().expect("a handle"));
        let (mut first, mut length) = (String::new(), 0);
        lines.read_line(&mut first).expect("a request");
        loop {
            let mut line = String::new();
            lines.read_line(&mut line).expect("a header");
            let line = line.trim().to_ascii_lowercase();
            if let Some(bytes) = line.strip_prefix("content-length:") {
                length = bytes.trim().parse().expect("a length");
            } else if line.is_empty() {
                break;
            }
        }
        lines
            .take(length)
            .read_to_end(&mut Vec::new())
            .expect("a body");
        let is_order = first.starts_with("POST /orders");
        orders += usize::from(is_order);
        let leader = if orders < 2 { 2 } else { 1 };
        let answer = if is_order && orders == 1 {
            serde_json::json!({ "result": "accepted" })
        } else if is_order {
            serde_json::json!({ "result": "not-leader", "leader_slot": leader })
        } else {
            serde_json::json!({
                "version": "0", "mode": "cluster", "durability": "sync", "phase": "serving", "shards": 1,
                "connections": 0, "locks_held": 0, "waiting": 0, "members": [],
                "cluster": {
                    "cluster_id": "", "identity_fingerprint": "", "slot": 0, "leader_slot": leader,
                    "is_ready": false, "config_index": 1, "config_committed": true,
                },
            })
        };
        let body = answer.to_string();
        let head = format!(
            "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all((head + &body).as_bytes()).expect("sent");
        if !is_order && leader == 1 {
            return orders;
        }
    }
}

#[test]
fn an_order_that_was_accepted_and_lost_is_given_again() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let admin = listener.local_addr().expect("an address").to_string();
    let node = thread::spawn(move || loses_the_first_order(listener));
    let output = ticketing()
        .args(["transfer-leader", "--to", "1", "--admin", &admin])
        .env("TICKETING_ADMIN_TOKEN", TOKEN)
        .output()
        .expect("it runs");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "slot 1 leads\n");
    assert!(node.join().expect("it has answered") >= 2);
}
