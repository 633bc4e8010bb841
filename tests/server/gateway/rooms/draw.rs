//! `--draw`, from the command to the visitors' positions. The order itself is tested in virtual time.

use std::time::Instant;

use serde_json::Value;
use ticketing_client::Client;
use ticketing_core::rooms::DrawStatus;
use ticketing_harness::admin::http_get;
use ticketing_harness::{millis, time_limit};
use ticketing_protocol::extension::{RoomReply, RoomRequest};
use tokio::task::JoinSet;

use super::*;

const WITH_DRAW: &str = "--rate=1/s --network-share=off --opens-at=2099-01-01T00:00:00Z --draw";

fn status(server: &Server) -> Value {
    room(server, "status sale --json").parse().unwrap()
}

fn command_format(server: &Server) -> Value {
    let status: Value = http_get(server.admin, "/status").unwrap().parse().unwrap();
    status["command_format"].clone()
}

#[test]
fn visitors_get_their_drawn_positions_also_after_a_restart_and_the_seed_is_secret_until_then() {
    let (mut server, gateway) = start("--rate=1/s", &[]);
    room(&server, "close sale");
    assert_eq!(command_format(&server), 1);
    room(&server, &format!("set sale {WITH_DRAW}"));
    room(&server, "resume sale");
    let mut visitors = [(); 20].map(|()| Visitor::arrive(&gateway, "scheduled"));
    let before = visitors[7].poll(&gateway).json();
    assert!(
        before["position"].is_null() && before["estimated_wait_s"].is_null(),
        "{before}"
    );
    assert_eq!(before["draw"], status(&server)["draw"]);
    assert_eq!(command_format(&server), 2);
    let shown_before = [
        before.to_string(),
        room(&server, "status"),
        http_get(server.admin, "/rooms").unwrap(),
        std::fs::read_to_string(server.data_dir().join("audit.jsonl")).unwrap(),
        server.log_command(&["dump"]).unwrap(),
        server.stderr(),
        gateway.log(),
    ];

    room(&server, "pause sale");
    server.kill();
    server.restart();
    let text = room(&server, "set sale --opens-at=now");
    let draw: DrawStatus = serde_json::from_value(status(&server)["draw"].clone()).unwrap();
    let (seed, shuffle) = (draw.seed.as_ref().unwrap(), draw.shuffle().unwrap());
    assert_eq!(before["draw"]["seed_sha256"], draw.seed_sha256);
    assert!(
        text.contains(seed) && text.contains("20 numbers from 1"),
        "{text}"
    );
    assert!(!shown_before.concat().contains(seed));
    for _ in 0..2 {
        for (number, visitor) in (1..).zip(&mut visitors) {
            let has_drawn = |notice: &Value| {
                notice["state"] == "paused"
                    && notice["position"].is_u64()
                    && notice["draw"]["seed"] == **seed
            };
            let notice = wait_for("the position", || {
                Some(visitor.poll(&gateway).json()).filter(has_drawn)
            });
            assert_eq!(notice["position"], shuffle.place_of(number) - 1);
        }
        server.kill();
        server.restart();
    }
    assert_eq!(
        Visitor::arrive(&gateway, "paused").poll(&gateway).json()["position"],
        20
    );
}

#[test]
#[ignore = "slow: make bounds"]
fn bounds_a_draw_among_a_million_numbers_delays_no_lock() {
    const NUMBERS: u64 = 1_000_000;
    const TASKS: u64 = 2_000;
    let options = Options::shards(1)
        .default_log()
        .limits("room_first_presence_ms = 90000");
    let (server, _gateway) = start_with(options, &WITH_DRAW.replace("1/s", "10000/s"), &[]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(async {
        let client = Client::single(server.address.to_string())
            .connect()
            .unwrap();
        let Ok(RoomReply::Info(info)) = client.room("sale", RoomRequest::Heartbeat).await else {
            panic!("the room is missing");
        };
        let join = RoomRequest::Join {
            room_id: info.id,
            address: [192, 0, 2, 1].into(),
        };
        let tasks = (0..TASKS).map(|_| {
            let (client, join) = (client.clone(), join.clone());
            async move {
                for _ in 0..NUMBERS / TASKS {
                    client.room("sale", join.clone()).await.unwrap();
                }
            }
        });
        JoinSet::from_iter(tasks).join_all().await;
        client
    });
    assert_eq!(status(&server)["waiting"], NUMBERS);

    let longest = std::thread::scope(|scope| {
        let operator = scope.spawn(|| {
            room(&server, "set sale --opens-at=now");
            wait_for("numbers are called", || {
                runtime
                    .block_on(client.room("sale", RoomRequest::Heartbeat))
                    .unwrap();
                status(&server)["called"]
                    .as_u64()
                    .filter(|&called| called > 30_000)
            })
        });
        let (mut locks, mut longest) = (raw::RawClient::connect(server.address), millis(0));
        while !operator.is_finished() {
            let began = Instant::now();
            let token = locks.hold("seat", 60);
            longest = longest.max(began.elapsed());
            let began = Instant::now();
            locks.release_held("seat", token);
            longest = longest.max(began.elapsed());
        }
        longest
    });
    println!("the slowest acquire or release took {longest:?}");
    assert!(longest < time_limit(millis(100)));
}
