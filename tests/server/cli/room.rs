//! `ticketing room`, and what a gateway's connection then sees.

use std::process::Command;

use serde_json::{Value, json};
use ticketing_harness::admin::http_get;
use ticketing_harness::cluster::edit_config;
use ticketing_harness::process::{stdout_of, ticketing};
use ticketing_harness::{Cluster, Options, RawClient, Result, Server, repeat_until, wait_until};
use ticketing_protocol::extension::{ClientId, ExtReply, RoomReply, RoomRequest};
use ticketing_protocol::{ErrorCode, Reply};

const ADMIN_TOKEN: &str = "0123456789abcdef";

fn options() -> Options {
    Options::shards(8).admin_token(ADMIN_TOKEN)
}

fn room_command(server: &Server, args: &str) -> Command {
    let mut command = ticketing();
    command
        .env("TICKETING_ADMIN_TOKEN", ADMIN_TOKEN)
        .arg("room")
        .args(args.split(' '))
        .args(["--admin", &server.admin.to_string()]);
    command
}

fn room(server: &Server, args: &str) -> Result<String> {
    stdout_of(&mut room_command(server, args))
}

fn room_json(server: &Server, args: &str) -> Value {
    serde_json::from_str(&room(server, &format!("{args} --json")).unwrap()).unwrap()
}

fn post_command(
    server: &Server,
    command: &str,
    name: &str,
    settings: &Value,
) -> std::result::Result<(), ureq::Error> {
    ureq::post(format!("http://{}/commands", server.admin))
        .header("Authorization", format!("Bearer {ADMIN_TOKEN}"))
        .content_type("application/json")
        .send(json!({"command": command, "name": name, "settings": settings}).to_string())
        .map(drop)
}

fn gateway(mut client: RawClient) -> RawClient {
    client.hello(ClientId([1; 16]), "gateway");
    client
}

fn poll(room_id: u64, number: u64) -> RoomRequest<&'static str> {
    RoomRequest::Poll {
        room_id,
        number,
        issued_s: 0,
    }
}

#[test]
fn an_opening_time_that_needs_a_resume_says_so() -> Result {
    let server = Server::start(options());
    room(&server, "create a --rate 10/s")?;
    for (args, needs_resume) in [("pause a", true), ("resume a", false), ("close a", true)] {
        room(&server, args)?;
        let set = room_command(&server, "set a --opens-at 2099-03-01T10:00:00Z")
            .output()
            .unwrap();
        for text in [
            String::from_utf8(set.stderr).unwrap(),
            room(&server, "status")?,
        ] {
            assert_eq!(text.contains("resume"), needs_resume, "{args}: {text}");
        }
    }
    assert_eq!(room_json(&server, "resume a")["state"], "scheduled");
    Ok(())
}

#[test]
fn an_opening_time_and_a_resume_name_the_running_sessions_and_the_absent_numbers() -> Result {
    let server =
        Server::start(options().limits("room_presence_ms = 100\nroom_first_presence_ms = 100"));
    room(&server, "create a --rate 10/s")?;
    let mut client = gateway(RawClient::connect(server.address));
    let (room_id, address) = (client.room_id("a"), [192, 0, 2, 1].into());
    client.room("a", RoomRequest::Join { room_id, address });
    room(&server, "pause a")?;
    client.room("a", RoomRequest::Join { room_id, address });
    wait_until("the second number is absent", || {
        client.room("a", RoomRequest::Heartbeat);
        room_json(&server, "status a")["absent"] == 1
    });
    for has_sessions in [true, false] {
        let set = room_command(&server, "set a --opens-at 2099-03-01T10:00:00Z").output();
        let warnings = String::from_utf8(set.unwrap().stderr).unwrap();
        assert_eq!(
            warnings.contains("room end-sessions a"),
            has_sessions,
            "{warnings}"
        );
        assert!(warnings.contains("absent numbers (1)"), "{warnings}");
        assert!(warnings.contains("erases its settings"), "{warnings}");
        let resumed = room_command(&server, "resume a").output().unwrap();
        let warnings = String::from_utf8(resumed.stderr).unwrap();
        for text in [
            "sessions are running (1)",
            "room end-sessions a",
            "buyers who are paying",
        ] {
            assert_eq!(warnings.contains(text), has_sessions, "{warnings}");
        }
        room(&server, "end-sessions a")?;
    }
    Ok(())
}

#[test]
fn the_status_says_when_a_queue_has_no_gateway() -> Result {
    let mut server = Server::start(options());
    room(&server, "create a --rate 10/s")?;
    assert!(room(&server, "pause a")?.contains("no gateway with --rooms-listen"));
    let mut client = gateway(RawClient::connect(server.address));
    let (room_id, address) = (client.room_id("a"), [192, 0, 2, 1].into());
    client.room("a", RoomRequest::Join { room_id, address });
    server.kill();
    server.restart();
    let mut client = gateway(RawClient::connect(server.address));
    wait_until("only the proxy is missing", || {
        client.room("*", RoomRequest::Discover { cursor: 0 });
        room(&server, "status").is_ok_and(|it| it.contains("check the proxy"))
    });
    wait_until("the gateway counts", || {
        client.room("a", RoomRequest::Heartbeat);
        room(&server, "status").is_ok_and(|it| !it.contains("no gateway"))
    });
    Ok(())
}

#[test]
fn the_status_shows_the_settings_that_differ_from_the_defaults() -> Result {
    let server = Server::start(options());
    let defaults = room(&server, "create a --rate 10/s")?;
    room(
        &server,
        "set a --network-share 0.3 --exempt-network 10.0.0.0/8,::1",
    )?;
    assert_eq!(
        room(
            &server,
            "set a --pass-limit off --cookie-domain example.com"
        )?,
        defaults.clone()
            + "a: network share 0.3%\na: exempt networks 10.0.0.0/8,::1/128\n\
            a: pass limit off\na: cookie domain example.com\n"
    );
    let reset =
        "set a --network-share 1% --exempt-network none --pass-limit 20/s --cookie-domain none";
    assert_eq!(room(&server, reset)?, defaults);
    Ok(())
}

#[test]
fn each_command_changes_only_what_it_names() {
    let server = Server::start(options());
    for (args, expected) in [
        (
            "create a/b --rate 10/s",
            json!(["open", 600, 1800, null, ""]),
        ),
        (
            "set a/b --opens-at 2099-03-01T10:00:00+01:00 --message Soon",
            json!(["scheduled", 600, 1800, "2099-03-01T09:00:00Z", "Soon"]),
        ),
        (
            "set a/b --opens-at now --session 24h",
            json!(["open", 600, 86400, null, "Soon"]),
        ),
        ("pause a/b", json!(["paused", 600, 86400, null, ""])),
        (
            "close a/b --message Gone",
            json!(["closed", 600, 86400, null, "Gone"]),
        ),
        (
            "set a/b --rate 60/h",
            json!(["closed", 1, 86400, null, "Gone"]),
        ),
        ("resume a/b", json!(["open", 1, 86400, null, ""])),
    ] {
        let status = room_json(&server, args);
        assert_eq!(
            json!(
                ["state", "rate_per_min", "session_s", "opens_at", "message"].map(|it| &status[it])
            ),
            expected,
            "{args}"
        );
    }
    let status = room(&server, "status").unwrap();
    let table = "room  state      rate  session  waiting  absent  sessions  called/min  entered/min  wait\n\
                 a/b   unserved  1/min     1day        0       0         0           0            0     -\n";
    assert!(status.starts_with(table), "{status}");
    room(&server, "delete a/b").unwrap();
    assert_eq!(room_json(&server, "status"), json!({"rooms": []}));
}

#[test]
fn a_bad_command_names_the_remedy_and_changes_nothing() {
    let server = Server::start(options());
    let before = room_json(&server, "create a --rate 600/min");
    for (args, remedy) in [
        ("create a --rate 1/s", "ticketing room set"),
        ("create b", "--rate"),
        ("create b?c --rate 1/s", "part of a URL"),
        ("create b/../c --rate 1/s", "part of a URL"),
        ("set a", "--rate"),
        ("set a --rate 600", "600/min"),
        ("set a --rate 0/min", "ticketing room pause"),
        ("set a --rate 600001/min", "1/min to 600000/min"),
        ("set a --rate 90/h", "a whole number per minute"),
        ("set a --rate NaN/s", "1/min to 600000/min"),
        ("set a --session 30", "like 30m"),
        ("set a --rate 1/s --session 25h", "1s to 86400s"),
        (
            "set a --rate 1/s --opens-at 2099-03-01T10:00:00",
            "time zone",
        ),
        ("set a --opens-at 2001-03-01T10:00:00Z", "is in the past"),
        ("set a --opens-at 9999-03-01T10:00:00Z", "2100"),
        ("close a --message a\nb", "one line"),
        (
            &format!("close a --message {}", "x".repeat(501)),
            "500 bytes",
        ),
        ("set a --network-share 0", "`off`"),
        ("set a --network-share -1", "0.1% to 100%"),
        ("set a --network-share 0.25%", "steps of 0.1%"),
        ("set a --network-share 101", "0.1% to 100%"),
        (
            "set a --rate 1/s --exempt-network 10.0.0.1/8",
            "write 10.0.0.0/8",
        ),
        ("set a --exempt-network 10.0.0.0/33", "like 192.0.2.0/24"),
        ("set a --exempt-network 010.0.0.0/8", "like 192.0.2.0/24"),
        (
            "set a --exempt-network ::ffff:10.0.0.1",
            "is an IPv4 network",
        ),
        ("set a --exempt-network none,::1", "either"),
        (
            &format!("set a --exempt-network {}", ["::1"; 65].join(",")),
            "64 networks",
        ),
        ("set a --pass-limit 0/min", "`off`"),
        ("set a --pass-limit 600", "1/min to 600000/min"),
        (
            "set a --cookie-domain https://example.com",
            "without a scheme",
        ),
        (
            "set a --cookie-domain example.com;Path=/a",
            "such as example.com",
        ),
        ("set a --cookie-domain com", "registered domain"),
        ("set a --cookie-domain co.uk", "registered domain"),
        ("set a --cookie-domain 192.0.2.1", "registered domain"),
        ("set a --health-url shop.example.com", "a scheme and a host"),
        (
            "set a --health-url file:///etc/passwd",
            "a scheme and a host",
        ),
        ("set a --health-url=", "a scheme and a host"),
        ("set a --health-url http://ann:secret@shop/", "password"),
        ("set a --health-url http://shop:65536/", "1 to 65535"),
        ("set a --health-url http://shop/é", "percent-encode"),
        (
            &format!("set a --health-url {:x<401}", "http://shop/"),
            "400 bytes",
        ),
        (&format!("set a --health-expect {:x<201}", ""), "200 bytes"),
        (&format!("set a --title {:x<101}", ""), "100 bytes"),
        ("set a --health-expect Buy", "add --health-url"),
        (
            "create b --rate 1/s --health-timeout 1s",
            "add --health-url",
        ),
        ("set a --health-timeout 31s", "0.1s to 30s"),
        ("invite a /tickets", "a scheme and a host"),
        (
            "invite a http://shop/?ticketing_invite=1",
            "an invitation already",
        ),
        ("invite a http://shop/ --count 10001", "1 to 10000"),
        ("invite a http://shop/ --valid-for 24", "with a unit"),
        ("invite a http://shop/ --valid-for 367d", "must be 1s to"),
        ("invite b http://shop/", "ticketing room status"),
        ("end-sessions b", "ticketing room status"),
        ("pause b", "ticketing room status"),
        ("delete b", "ticketing room status"),
        ("status b", "ticketing room create"),
    ] {
        let error = room(&server, args).unwrap_err();
        assert!(error.contains(remedy), "{args}: {error}");
    }
    for (command, name, settings) in [
        ("change-room", "a", json!({"rate_per_min": 0})),
        ("change-room", "a", json!({"is_paused": true, "rate": 5})),
        (
            "change-room",
            "a",
            json!({"network_share_per_mille": 1_001}),
        ),
        ("change-room", "a", json!({"pass_limit_per_min": 600_001})),
        ("change-room", "a", json!({"health_url": "gopher://a/"})),
        ("create-room", "", json!({"rate_per_min": 1})),
        (
            "create-room",
            "b",
            json!({"rate_per_min": 1, "session_s": 0}),
        ),
    ] {
        let result = post_command(&server, command, name, &settings);
        assert!(
            matches!(result, Err(ureq::Error::StatusCode(400 | 422))),
            "{result:?}"
        );
    }
    assert_eq!(room_json(&server, "status"), json!({"rooms": [before]}));
}

#[test]
fn a_single_node_keeps_its_rooms_and_never_shows_their_keys() {
    let mut server = Server::start(
        options()
            .limits("room_first_presence_ms = 90000")
            .sections("[log]\nsnapshot_log_entries = 20\n"),
    );
    room(&server, "create a --rate 1/min --network-share off").unwrap();
    let mut client = gateway(RawClient::connect(server.address));
    let RoomReply::Info(info) = client.room("a", RoomRequest::Heartbeat) else {
        panic!()
    };
    let join = RoomRequest::Join {
        room_id: info.id,
        address: [192, 0, 2, 1].into(),
    };
    let pass = client.room("a", join);
    assert!(matches!(pass, RoomReply::Called { number: 1, .. }));
    room(&server, "pause a").unwrap();
    let mut issued = 1;
    repeat_until("a snapshot is written", || {
        issued += client.room_requests("a", join, 100).len() as u64;
        server.stderr().contains("snapshot written")
    });
    let mut shown = server.metrics() + &server.stderr() + &room(&server, "status --json").unwrap();
    assert!(shown.contains(&format!(
        "ticketing_room_issued_total{{room=\"a\"}} {issued}"
    )));
    shown += &server.kill_and_dump_log();
    shown += &std::fs::read_to_string(server.data_dir().join("audit.jsonl")).unwrap();
    assert!(
        shown.contains("room-create") && shown.contains("room-page"),
        "{shown}"
    );
    let decimal = Vec::from_iter(info.key.0.map(|it| it.to_string())).join(",");
    assert!(
        !shown.contains(&hex::encode(info.key.0)) && !shown.replace(' ', "").contains(&decimal)
    );

    server.set_shards(3);
    server.restart();
    let mut client = gateway(RawClient::connect(server.address));
    assert!(
        matches!(client.room("a", RoomRequest::Heartbeat), RoomReply::Info(it) if it.key == info.key)
    );
    assert_eq!(client.room("a", poll(info.id, 1)), pass);
    assert_eq!(
        client.room("a", join),
        RoomReply::Waiting {
            number: issued + 1,
            ahead: issued as u32 - 1
        }
    );
}

#[test]
fn a_gateway_discovers_only_the_rooms_of_its_credential() {
    let server = Server::start(options());
    let token = server.add_credential("gateway", "--prefix=shop/");
    let names = Vec::from_iter((0..10).map(|it| format!("shop/{it}")));
    let settings = json!({"rate_per_min": 1, "health_url": "http://shop/"});
    for name in names.iter().map(String::as_str).chain(["bank/a"]) {
        post_command(&server, "create-room", name, &settings).unwrap();
    }
    let mut client = gateway(RawClient::connect_with(server.address, token.as_bytes()));
    let (mut cursors, mut found) = (vec![0, u32::MAX], Vec::new());
    while let Some(cursor) = cursors.pop() {
        let RoomReply::Discovered { name, cursor } =
            client.room("*", RoomRequest::Discover { cursor })
        else {
            panic!()
        };
        found.extend((!name.is_empty()).then(|| name.to_string()));
        cursors.extend((cursor != 0).then_some(cursor));
    }
    found.sort();
    assert_eq!(found, names);
}

#[test]
fn a_crowd_uses_none_of_the_limits_for_locks() {
    let server = Server::start(
        options().limits("room_numbers = 4096\nrequests_in_flight = 1\nwaiters_per_shard = 1"),
    );
    let token = server.add_credential("gateway", "--prefix=shop/ --acquires=1");
    for name in ["shop/a", "bank/a"] {
        room(
            &server,
            &format!("create {name} --rate 1/min --network-share off"),
        )
        .unwrap();
    }
    let mut client = gateway(RawClient::connect_with(server.address, token.as_bytes()));
    for request in [RoomRequest::Heartbeat, RoomRequest::Close { message: "" }] {
        assert!(matches!(
            client.room_requests("bank/a", request, 1)[..],
            [Err(ExtReply::V3(Reply::Error {
                code: ErrorCode::PermissionDenied,
                ..
            }))]
        ));
    }
    let room_id = client.room_id("shop/a");
    client.room_requests(
        "shop/a",
        RoomRequest::Join {
            room_id,
            address: [192, 0, 2, 1].into(),
        },
        3_000,
    );
    assert!((2_000..=2_048).contains(&(3_000 - server.refusals("room_numbers"))));
    client.hold("shop/a", 5);
}

#[test]
#[ignore = "slow: make slow-tests"]
fn followers_relay_commands_and_the_smallest_voter_sets_the_limit() -> Result {
    let mut cluster = Cluster::create()?.with_early_transfers()?;
    cluster.set_shards(4)?;
    edit_config(
        &cluster.node_dir(2),
        &[("shards = 4", "shards = 4\nlimits.room_numbers = 2048")],
    )?;
    cluster.start_all()?;
    cluster.transfer(0);
    let config = cluster.node_dir(1).join("ticketing.toml");
    let room = |args: &str| {
        stdout_of(
            ticketing()
                .arg("room")
                .args(args.split(' '))
                .arg("--config")
                .arg(&config),
        )
    };
    let status: Value = serde_json::from_str(&room("create a --rate 1/min --json")?).unwrap();
    assert_eq!(status["waiting"], 0, "only the leader knows this");
    wait_until("the leader knows the limit", || {
        match room("create b --rate 1/min") {
            Ok(_) => room("delete b").map(|_| false).unwrap(),
            Err(error) => error.contains("ticketing room delete"),
        }
    });
    assert_eq!(
        room("invite a http://127.0.0.1:1/ --count 10000")?
            .lines()
            .count(),
        10_000
    );
    wait_until("a follower has the room", || {
        http_get(cluster.admin(2), "/rooms")
            .unwrap()
            .contains("\"a\"")
    });
    Ok(())
}
