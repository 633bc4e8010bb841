//! A single node whose recovery drops an acknowledged write.

use std::process::Command;

use serde_json::Value;
use ticketing_harness::admin::{http_get, readyz};
use ticketing_harness::process::{run_to_exit, stdout_of, temp_dir, ticketing};
use ticketing_harness::{RawClient, Server, wait_until};
use ticketing_protocol::Reply;
use ticketing_protocol::extension::{ClientId, RoomReply, RoomRequest};
use ticketing_raftlog::limits::BLOCK_BYTES;

use crate::clocks::Machine;
use crate::torn_tails::{Damage, FLIPPED_BIT, ZEROED, damage_last_write};

const ADMIN_TOKEN: &str = "the-token-of-the-operator";

#[test]
fn the_key_of_a_dropped_grant_is_not_granted_again() {
    let machine = Machine::new();
    // Without a reboot, a flipped bit is corruption.
    for (damage, reboots) in [(FLIPPED_BIT, true), (ZEROED, false)] {
        let mut server = Server::start(machine.options().admin_token(ADMIN_TOKEN));
        let mut client = RawClient::connect(server.address);
        let kept = client.hold("kept", 200);
        client.hold("seat", 200);
        server.kill();
        if reboots {
            machine.reboot();
        }
        damage_last_write(&server.data_dir(), damage);
        let report = server.verify_log();
        server.restart();
        assert_waits(&server);
        assert_eq!(report["may_lack_writes"], true);
        RawClient::connect(server.address).release_held("kept", kept);

        server.terminate();
        assert!(server.wait_exit().0.success());
        machine.reboot();
        assert_reported_offline(&machine, &server);
        server.restart();
        assert_waits(&server);
    }
}

#[test]
fn a_log_in_memory_is_waited_out_after_a_machine_crash() {
    let machine = Machine::new();
    let options = machine.options().admin_token(ADMIN_TOKEN);
    let mut server = Server::start(options.durability("memory"));
    RawClient::connect(server.address).hold("seat", 200);
    server.kill();
    machine.reboot();
    assert_reported_offline(&machine, &server);
    server.restart();
    assert_waits(&server);
}

#[test]
fn the_wait_ends_with_the_longest_lease() {
    let machine = Machine::new();
    let mut server = Server::start(machine.options());
    let token = RawClient::connect(server.address).hold("seat", 1);
    crash(&machine, &mut server, FLIPPED_BIT);
    let reply = RawClient::connect(server.address).acquire("seat", 30, 1);
    assert!(matches!(reply, Reply::Acquired { token: new, .. } if new > token));
    wait_until("the wait is over", || {
        status(&server)["phase"] == "serving" && server.verify_log()["may_lack_writes"] == false
    });
}

#[test]
fn a_log_that_lost_no_write_causes_no_wait() {
    const INTACT: Damage = |_| {};
    const FLIPPED_MARKER: Damage = |bytes| bytes[BLOCK_BYTES] ^= 1;
    let machine = Machine::new();
    let mut server = Server::start(machine.options());
    for (key, damage) in [("a", INTACT), ("b", FLIPPED_MARKER)] {
        RawClient::connect(server.address).hold(key, 200);
        crash(&machine, &mut server, damage);
        assert_eq!(status(&server)["phase"], "serving");
    }
    RawClient::connect(server.address).hold("c", 200);
}

#[test]
fn a_room_skips_the_numbers_of_a_dropped_write() {
    let machine = Machine::new();
    // Otherwise a number's absence could follow the write that is to be damaged.
    let limits = "room_first_presence_ms = 600000";
    let mut server = Server::start(machine.options().admin_token(ADMIN_TOKEN).limits(limits));
    admin(&server, "room create sale --rate=1/s --network-share=off");
    admin(&server, "room pause sale");
    RawClient::connect(server.address).hold("seat", 200);
    assert_eq!([join(&server), join(&server)], [(1, 0), (2, 1)]);
    crash(&machine, &mut server, FLIPPED_BIT);
    let (number, ahead) = join(&server);
    assert!(number > 2 && ahead == 1, "number {number}, {ahead} ahead");
    assert_eq!(status(&server)["phase"], "recovering");
    server.kill();
    server.restart();
    assert_eq!(join(&server), (number + 1, 2));
}

fn crash(machine: &Machine, server: &mut Server, damage: Damage) {
    server.kill();
    machine.reboot();
    damage_last_write(&server.data_dir(), damage);
    server.restart();
}

fn admin(server: &Server, args: &str) -> String {
    let mut command = ticketing();
    command.env("TICKETING_ADMIN_TOKEN", ADMIN_TOKEN);
    command.args(args.split(' '));
    stdout_of(command.arg(format!("--admin={}", server.admin))).unwrap()
}

fn status(server: &Server) -> Value {
    http_get(server.admin, "/status").unwrap().parse().unwrap()
}

/// Returns the new visitor's number, and how many are ahead of it.
fn join(server: &Server) -> (u64, u32) {
    let mut gateway = RawClient::connect(server.address);
    gateway.hello(ClientId([1; 16]), "gateway");
    let join = RoomRequest::Join {
        room_id: gateway.room_id("sale"),
        address: [192, 0, 2, 1].into(),
    };
    match gateway.room("sale", join) {
        RoomReply::Waiting { number, ahead } => (number, ahead),
        other => panic!("expected a number, got {other:?}"),
    }
}

#[track_caller]
fn assert_waits(server: &Server) {
    let reply = RawClient::connect(server.address).acquire("seat", 0, 1);
    assert!(matches!(reply, Reply::Busy { .. }), "{reply:?}");
    let status = status(server);
    assert_eq!(status["phase"], "recovering");
    let mut problems = status["problems"].as_array().unwrap().iter();
    assert!(problems.any(|problem| problem["reason"] == "dropped_write"));
    assert!(
        status["grant_wait_ms"]
            .as_u64()
            .is_some_and(|left_ms| left_ms < 201_000)
    );
    assert!(admin(server, "status").contains("grants locks again in"));
    assert!(server.metric("grant_wait_seconds") > 0);
    assert!(server.stderr().contains("granting no locks for"));
    assert_eq!(readyz(server.admin).unwrap().0, 200);
}

/// `log verify` warns, and no cluster takes the stopped node's place.
#[track_caller]
fn assert_reported_offline(machine: &Machine, server: &Server) {
    assert!(
        server
            .log_command(&["verify"])
            .unwrap()
            .contains("acknowledged writes")
    );
    let (data_dir, dir) = (server.data_dir(), temp_dir());
    let [mut init, mut replace] = [(); 2].map(|()| Command::new(machine.binary()));
    init.args(["cluster", "init", "--nodes=3", "--from"])
        .arg(&data_dir);
    init.arg("--dir").arg(dir.path().join("cluster"));
    replace
        .args(["cluster", "check-replaceable"])
        .arg(&data_dir);
    for (command, advice) in [(&mut init, "says `serving`"), (&mut replace, "live leases")] {
        let output = run_to_exit(command);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && stderr.contains(advice),
            "{stderr}"
        );
    }
}
