use std::process::Command;
use std::time::{Duration, SystemTime};

use serde_json::Value;
use ticketing_harness::process::{run_to_exit, stdout_of, temp_dir, ticketing};
use ticketing_harness::{Cluster, Options, Result, Server};

use super::{TOKEN, assert_refused};

fn room(server: &Server, args: &[&str]) -> Command {
    let mut command = ticketing();
    command
        .env("TICKETING_ADMIN_TOKEN", TOKEN)
        .arg("room")
        .args(args);
    command.arg(format!("--admin={}", server.admin));
    command
}

#[test]
fn ordinary_spellings_give_the_same_room() -> Result {
    let server = Server::start(Options::shards(8).admin_token(TOKEN));
    let spellings = [
        [
            "600/min",
            "1h",
            "2099-03-01T09:00:00Z",
            "1200/min",
            "2.5%",
            "10.0.0.0/8,10.1.1.1",
        ],
        [
            "600 / min",
            "1H",
            "2099-03-01T10:00+01:00",
            "1 200/minute",
            "2,5 %",
            "10.0.0.0/8, 10.1.1.1,",
        ],
        [
            "10/second",
            "60 Minutes",
            "2099-03-01 10:00:00+0100",
            "20/S",
            " 2.5",
            "10.0.0.0/8 10.1.1.1",
        ],
    ];
    let flags = [
        "rate",
        "session",
        "opens-at",
        "pass-limit",
        "network-share",
        "exempt-network",
    ];
    let mut rooms = Vec::new();
    for (name, values) in ["a", "b", "c"].into_iter().zip(spellings) {
        let flags = flags
            .iter()
            .zip(values)
            .map(|(flag, value)| format!("--{flag}={value}"));
        stdout_of(room(&server, &["create", name]).args(flags))?;
        let status: Value =
            serde_json::from_str(&stdout_of(&mut room(&server, &["status", name, "--json"]))?)
                .unwrap();
        let fields = [
            "rate_per_min",
            "session_s",
            "opens_at",
            "pass_limit_per_min",
            "network_share_per_mille",
            "exempt_networks",
        ];
        rooms.push(fields.map(|field| status[field].clone()));
    }
    assert!(!rooms[0].contains(&Value::Null), "{rooms:?}");
    assert!(rooms.iter().all(|room| *room == rooms[0]), "{rooms:?}");
    Ok(())
}

#[test]
fn an_ambiguous_value_is_refused_with_a_spelling_that_works() {
    let dir = temp_dir();
    for (args, advice) in [
        ("room create a --rate=1.000/min", "1000/min"),
        ("room create a --rate=60.000/h", "60000/h"),
        ("room set a --pass-limit=2.000/min", "2000/min"),
        ("room set a --session=1.800s", "1800s"),
        ("room invite a http://127.0.0.1:1/ --valid-for=10M", "10m"),
        ("room invite a http://127.0.0.1:1/ --count=1,000", "1000"),
        ("room set a --rate=10,500/s", "600000/min"),
        ("room set a --session=1.500m", "86400s"),
        ("room set a --exempt-network=10.0.0.0\t255.0.0.0", "netmask"),
        ("credential add a --prefix=shop/,sale", "repeat the flag"),
        ("cluster init --nodes=3 --hosts=a,,b,c", "an item is empty"),
    ] {
        let mut command = ticketing();
        assert_refused(
            command.args(args.split(' ')).arg("--dir").arg(dir.path()),
            &[advice],
        );
    }
}

#[test]
fn invitations_show_their_expiry() {
    let server = Server::start(Options::shards(8).admin_token(TOKEN));
    stdout_of(&mut room(&server, &["create", "a", "--rate=1/s"])).unwrap();
    let url = format!("http://{}/", server.admin);
    let before = SystemTime::now();
    let output = run_to_exit(&mut room(
        &server,
        &["invite", "a", &url, "--valid-for=10m", "--json"],
    ));
    let json: Value = serde_json::from_slice(&output.stdout).unwrap();
    let expires_at = json["expires_at"].as_str().unwrap();
    let issued = humantime::parse_rfc3339(expires_at).unwrap() - Duration::from_mins(10);
    assert!(
        (before - Duration::from_secs(1)..SystemTime::now() + Duration::from_secs(1))
            .contains(&issued)
    );
    let output = run_to_exit(&mut room(&server, &["invite", "a", &url]));
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("the links expire at 2"),
        "{output:?}"
    );
    assert_eq!(String::from_utf8_lossy(&output.stdout).lines().count(), 1);
}

#[test]
fn lists_may_have_spaces() -> Result {
    let cluster = Cluster::start()?;
    let mut lock = ticketing();
    lock.env("TICKETING_CLIENT_TOKEN", cluster.token("client"));
    lock.args(["lock", "k", "--identity", cluster.fingerprint_hex()]);
    stdout_of(lock.args([
        "--connect",
        &cluster.client_addresses().join(", "),
        "--",
        "true",
    ]))?;
    let mut locks = ticketing();
    locks.env("TICKETING_ADMIN_TOKEN", cluster.token("admin"));
    stdout_of(locks.args(["locks", "--admin", &cluster.admins().replace(',', " , ")]))?;

    let dir = temp_dir();
    let init = [
        "cluster",
        "init",
        "--nodes=3",
        "--hosts=127.0.0.2, 127.0.0.3, 127.0.0.4",
        "--dir",
    ];
    stdout_of(ticketing().args(init).arg(dir.path().join("new")))?;
    let config = std::fs::read_to_string(dir.path().join("new/slot-2/ticketing.toml")).unwrap();
    assert!(config.contains("listen = \"127.0.0.4:5225\""), "{config}");
    Ok(())
}
