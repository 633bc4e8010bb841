//! Every build must read the configs, data directories and peer traffic of the releases in
//! `tests/fixtures`. `make fixtures` records those of the current version.

use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use tempfile::TempDir;
use ticketing_core::peers::Profile;
use ticketing_core::peers::wire::hello::{HELLO_LEN, VERDICT_LEN};
use ticketing_core::peers::wire::{Body, Frame, Hello, Parsed, Verdict, parse};
use ticketing_harness::admin::http_get;
use ticketing_harness::cluster::edit_config;
use ticketing_harness::process::{copy_dir, stdout_of, temp_dir, ticketing};
use ticketing_harness::{
    Cluster, FaultProxy, Gateway, Options, RawClient, Server, raw, try_wait_for,
};
use ticketing_protocol::extension::{ClientId, RoomRequest};
use ticketing_raftlog::raft::Body::SnapshotChunk;

use crate::clocks::Machine;
use crate::security::peer_port::handshake;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures");
/// The HMAC that follows a dialer's hello.
const PROOF_LEN: usize = 32;
const ADMIN_TOKEN: &str = "0123456789abcdef";

#[test]
fn reads_every_release() {
    let archives = fs::read_dir(FIXTURES).expect("run `make fixtures`");
    archives.for_each(|it| check(&it.unwrap().path()));
}

#[test]
#[ignore = "run by `make fixtures`"]
fn record() {
    // Its boot id is unique, so every reader sees a reboot, after which the leases start over.
    let machine = Machine::new();
    let dir = temp_dir();
    record_single(&machine, &dir.path().join("single"));
    record_cluster(&machine, dir.path());
    let scratch = temp_dir();
    let archive = scratch.path().join("fixture.tar.gz");
    tar("-czf", &archive, &dir);
    check(&archive);
    if let Some(path) = std::env::var_os("FIXTURE") {
        fs::copy(archive, path).unwrap();
    }
}

fn record_single(machine: &Machine, to: &Path) {
    let log = "[log]\nsegment_bytes = 262144\nsnapshot_log_bytes = 131072\n";
    let mut server = Server::start(machine.options().sections(log).admin_token(ADMIN_TOKEN));
    let fill = |name| {
        fill_room(
            server.admin,
            ADMIN_TOKEN,
            RawClient::connect(server.address),
            name,
        )
    };
    fill("snapshot/room");
    let gateway = Gateway::start(server.address, &[]);
    lock_in_every_mode(&gateway, "snapshot");
    churn_until(&gateway, || server.stderr().contains("snapshot written"));
    lock_in_every_mode(&gateway, "log");
    fill("log/room");
    let held = locks(server.admin);
    server.kill();
    copy_dir(&server.data_dir(), to).unwrap();
    fs::write(to.with_extension("locks"), held).unwrap();
}

/// Records a cluster in which a follower catches up by a snapshot, and then receives entries.
fn record_cluster(machine: &Machine, to: &Path) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut cluster = Cluster::create_by(&machine.binary(), &[]).unwrap();
    copy_dir(&cluster.root(), &to.join("configs")).unwrap();
    fs::create_dir(to.join("transcripts")).unwrap();
    let proxies = [0, 1, 2].map(|slot| {
        let prefix = to.join(format!("transcripts/slot-{slot}"));
        runtime.block_on(FaultProxy::recording(cluster.peer(slot), Some(prefix)))
    });
    let direct = format!("{:?}", [0, 1, 2].map(|it| cluster.peer(it).to_string()));
    // A node advertises its listed address only if that is a name.
    let proxied = (proxies.each_ref()).map(|it| format!("localhost:{}", it.address.port()));
    for slot in 0..3 {
        let change = (&*direct, &*format!("{proxied:?}"));
        edit_config(&cluster.node_dir(slot), &[change]).unwrap();
    }
    let settings = "log.snapshot_log_bytes = 131072\nraft.election_timeout_ms = 2000";
    cluster.add_settings(settings).unwrap();
    cluster.start_all().unwrap();
    let leader = cluster.leader().unwrap();
    let follower = (leader + 1) % 3;
    cluster.kill(follower).unwrap();
    let behind = to.join(format!("behind-{follower}"));
    copy_dir(&cluster.node_dir(follower).join("data"), &behind).unwrap();

    let config = cluster.node_dir(leader).join("ticketing.toml");
    let gateway = Gateway::spawn(ticketing(), &["--config", config.to_str().unwrap()]).unwrap();
    lock_in_every_mode(&gateway, "snapshot");
    let fill = |cluster: &Cluster, name| {
        fill_room(
            cluster.admin(leader),
            &cluster.token("admin"),
            cluster.connect(leader).unwrap(),
            name,
        )
    };
    fill(&cluster, "snapshot/room");
    // Four snapshots cover more log than a leader keeps for a follower that merely lags.
    let snapshots = |log: String| log.matches("snapshot written").count();
    churn_until(&gateway, || snapshots(cluster.log(leader)) >= 4);
    cluster.start_node(follower).unwrap();
    expect_locks(
        cluster.admin(follower),
        &locks(cluster.admin(leader)),
        || (),
    );
    lock_in_every_mode(&gateway, "log");
    fill(&cluster, "log/room");
    let held = locks(cluster.admin(leader));
    expect_locks(cluster.admin(follower), &held, || ());
    fs::write(to.join("cluster.locks"), held).unwrap();
    for slot in [leader, follower, (leader + 2) % 3] {
        cluster.kill(slot).unwrap();
        let data = cluster.node_dir(slot).join("data");
        copy_dir(&data, &to.join(format!("slot-{slot}"))).unwrap();
    }
}

fn lock_in_every_mode(gateway: &Gateway, prefix: &str) {
    let key = |name| format!("{prefix}/{name}");
    for mut acquire in [
        json!({"key": key("exclusive")}),
        json!({"key": key("named"), "id": key("0123456789abcdef")}),
        json!({"key": key("shared"), "shared": true}),
        json!({"key": key("permits"), "permits": 3}),
        json!({"keys": [key("set"), {"key": key("shared"), "shared": true}]}),
    ] {
        acquire["lease_s"] = json!(250);
        gateway.call("acquire", &acquire).token();
    }
    gateway.release_held("released", gateway.hold("released"));
}

fn fill_room(admin: SocketAddr, token: &str, mut client: RawClient, name: &str) {
    let mut command = ticketing();
    command.args([
        "room",
        "create",
        name,
        "--rate",
        "600/min",
        "--exempt-network=192.0.2.0/24,2001:db8::/48",
        "--cookie-domain=example.com",
        "--admin",
        &admin.to_string(),
    ]);
    stdout_of(command.env("TICKETING_ADMIN_TOKEN", token)).unwrap();
    client.hello(ClientId([1; 16]), "gateway");
    let room_id = client.room_id(name);
    client.room_requests(
        name,
        RoomRequest::Join {
            room_id,
            address: [192, 0, 2, 1].into(),
        },
        1_500,
    );
    client.room(
        name,
        RoomRequest::Close {
            message: "Sold out",
        },
    );
}

fn churn_until(gateway: &Gateway, is_done: impl Fn() -> bool) {
    ticketing_harness::repeat_until("snapshots are written", || {
        gateway.release_held("released", gateway.hold("released"));
        is_done()
    });
}

fn check(archive: &Path) {
    println!("reading {}", archive.display());
    let dir = temp_dir();
    tar("-xzf", archive, &dir);
    let path = |name: &str| dir.path().join(name);
    let text = |name| fs::read_to_string(path(name)).unwrap();
    for config in ["slot-0/ticketing.toml", "client/client.toml"] {
        stdout_of(
            ticketing()
                .args(["check-config", "--file-only"])
                .arg(path("configs").join(config)),
        )
        .unwrap();
    }

    let server = Server::start(Options::shards(3).data_dir(path("single")));
    expect_locks(server.admin, &text("single.locks"), || ());
    drop(server);

    let mut cluster = Cluster::create().unwrap();
    (0..3).for_each(|slot| restore(&cluster, slot, &path(&format!("slot-{slot}"))));
    cluster.start_all().unwrap();
    for slot in 0..3 {
        expect_locks(cluster.admin(slot), &text("cluster.locks"), || ());
    }
    (0..3).for_each(|slot| cluster.kill(slot).unwrap());

    // The follower of this build must catch up from the traffic of the recorded leader.
    let (leader, frames) = read_transcripts(&path("transcripts"));
    let behind = |slot| path(&format!("behind-{slot}"));
    let follower = (0..3).find(|&slot| behind(slot).exists()).unwrap();
    restore(&cluster, follower, &behind(follower));
    cluster.start_node(follower).unwrap();
    let mut stream = raw::open(cluster.peer(follower)).unwrap();
    let verdict = handshake(&mut stream, &leader, cluster.token("peer").as_bytes());
    assert_eq!(verdict, Some(Verdict::Accepted));
    // The follower drops entries while it installs the snapshot, so repeat them as a leader would.
    let replay = || stream.write_all(&frames).unwrap();
    expect_locks(cluster.admin(follower), &text("cluster.locks"), replay);
}

fn restore(cluster: &Cluster, slot: usize, from: &Path) {
    let data = cluster.node_dir(slot).join("data");
    fs::remove_dir_all(&data).unwrap();
    copy_dir(from, &data).unwrap();
    // The recorded ports may now belong to other tests.
    let _ = fs::remove_file(data.join("peer-addresses.json"));
}

/// Parses every transcript. Returns the hello and the Raft frames of the one with the snapshot.
fn read_transcripts(dir: &Path) -> (Hello, Vec<u8>) {
    let mut leader = None;
    for entry in fs::read_dir(dir).unwrap() {
        let path: PathBuf = entry.unwrap().path();
        let bytes = fs::read(&path).unwrap();
        let proof_len = if path.extension().unwrap() == "sent" {
            PROOF_LEN
        } else {
            0
        };
        let Some(mut rest) = bytes.get(HELLO_LEN + proof_len + VERDICT_LEN..) else {
            continue;
        };
        let hello = Hello::parse(bytes.first_chunk().unwrap()).unwrap();
        let (mut raft_frames, mut has_snapshot) = (Vec::new(), false);
        while let Parsed::Frame {
            frame: Frame { body, .. },
            consumed,
        } = parse(rest)
        {
            match body {
                Body::Raft(message, _) => {
                    has_snapshot |= matches!(message, SnapshotChunk { .. });
                    raft_frames.extend_from_slice(&rest[..consumed]);
                }
                Body::Profile(json) => {
                    let profile: Profile = serde_json::from_slice(json).unwrap();
                    assert!(profile.version().is_some());
                }
                _ => {}
            }
            rest = &rest[consumed..];
        }
        let end = parse(rest);
        assert!(
            matches!(end, Parsed::Incomplete { .. }),
            "{path:?}: {end:?}"
        );
        if has_snapshot {
            leader = Some((hello, raft_frames));
        }
    }
    leader.expect("a transcript should contain a snapshot")
}

/// One line per held key and room, with the fields that survive a reboot.
fn locks(admin: SocketAddr) -> String {
    let locks: Vec<Value> =
        serde_json::from_str(&http_get(admin, "/locks?top=100").unwrap()).unwrap();
    let line = |lock: &Value| {
        let fields = ["key", "token", "mode", "holders", "lease_ms"].map(|it| &lock[it]);
        format!("{} {}\n", json!(fields), lock["holder"]["id"])
    };
    let mut lines = Vec::from_iter(locks.iter().map(line));
    let rooms: Value = serde_json::from_str(&http_get(admin, "/rooms").unwrap()).unwrap();
    lines.extend(rooms["rooms"].as_array().unwrap().iter().map(|room| {
        let fields = [
            "name",
            "state",
            "rate_per_min",
            "message",
            "issued",
            "called",
            "exempt_networks",
            "cookie_domain",
        ];
        format!("{}\n", json!(fields.map(|it| &room[it])))
    }));
    lines.sort();
    lines.concat()
}

#[track_caller]
fn expect_locks(admin: SocketAddr, expected: &str, mut before_poll: impl FnMut()) {
    assert!(expected.contains("snapshot/permits"), "{expected}");
    let _ = try_wait_for("the locks are held", || {
        before_poll();
        (locks(admin) == expected).then_some(())
    });
    assert_eq!(locks(admin), expected);
}

fn tar(mode: &str, archive: &Path, dir: &TempDir) {
    let mut tar = Command::new("tar");
    tar.arg(mode).arg(archive).args(["--no-same-owner", "."]);
    stdout_of(tar.current_dir(dir)).unwrap();
}
