//! A running node finds damaged files and repairs them, and warns about storage that is not durable.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use rustix::process::Signal;
use ticketing_harness::admin::metric;
use ticketing_harness::{Cluster, Options, Result, Server, wait_until};

const LOG: &str =
    "\n[log]\nsegment_bytes = 65536\nsnapshot_log_bytes = 262144\nscrub_interval_ms = 10\n";

fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let mut paths: Vec<_> = paths
        .filter(|path| path.extension() == Some(extension.as_ref()))
        .collect();
    paths.sort();
    paths
}

fn flip_bit(path: &Path, offset: u64) {
    let (file, mut byte) = (
        fs::File::options()
            .read(true)
            .write(true)
            .open(path)
            .unwrap(),
        [0],
    );
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

fn wait_for_repair(admin: std::net::SocketAddr, errors: u64) {
    wait_until("the damage is found", || {
        metric(admin, "storage_errors") == errors
    });
    wait_until("the damage is repaired", || {
        metric(admin, "storage_damaged") == 0
    });
}

#[test]
fn idle_node_repairs_every_part_of_its_files() {
    for durability in ["sync", "memory"] {
        let mut server = Server::start(Options::shards(2).durability(durability).sections(LOG));
        let connect = |server: &Server| ticketing_harness::RawClient::connect(server.address);
        let token = connect(&server).hold("seat", 250);
        let segments = || files(&server.data_dir().join("log"), "seg");
        let snapshot = || files(&server.data_dir().join("snapshots"), "snap").remove(0);
        let damages: [&dyn Fn(); 7] = [
            // A batch, a segment header, unused space, and a preallocated segment.
            &|| flip_bit(&segments()[0], 8_192 + 32),
            &|| flip_bit(&segments()[0], 20),
            &|| flip_bit(&segments()[0], 65_000),
            &|| flip_bit(&segments()[1], 30_000),
            &|| fs::remove_file(&segments()[0]).unwrap(),
            &|| flip_bit(&snapshot(), 4_096 + 20),
            &|| fs::remove_file(snapshot()).unwrap(),
        ];
        for (errors, damage) in (1..).zip(damages) {
            damage();
            wait_for_repair(server.admin, errors);
            server.log_command(&["verify"]).unwrap();
        }
        server.kill();
        server.restart();
        connect(&server).release_held("seat", token);
    }
}

#[test]
#[ignore = "slow: make slow-tests"]
fn every_member_repairs_itself_and_can_restart() -> Result {
    let mut cluster = Cluster::create()?;
    cluster.add_settings("log.scrub_interval_ms = 10\nlog.scrub_bytes_per_second = 134217728")?;
    cluster.start_all()?;
    let token = cluster.connect(cluster.leader()?)?.hold("seat", 250);
    for slot in 0..3 {
        cluster.wait_caught_up(slot)?;
        flip_bit(
            &files(&cluster.node_dir(slot).join("data/log"), "seg")[0],
            4_096 + 70,
        );
        wait_for_repair(cluster.admin(slot), 1);
    }
    (0..3).try_for_each(|slot| cluster.kill(slot))?;
    cluster.start_all()?;
    cluster
        .connect(cluster.leader()?)?
        .release_held("seat", token);
    Ok(())
}

/// Replaces a file with a copy, as an editor or a restore does.
fn replace(path: &Path, content: &[u8]) {
    let temp_path = path.with_extension("copy");
    fs::write(&temp_path, content).unwrap();
    fs::rename(temp_path, path).unwrap();
}

#[test]
#[ignore = "slow: make slow-tests"]
fn idle_node_repairs_everything_that_startup_needs() {
    let mut server = Server::start(Options::shards(1).sections(LOG));
    let data = server.data_dir();
    let first_segment = || files(&data.join("log"), "seg").remove(0);
    let (old_state, old_path) = (fs::read(data.join("state")).unwrap(), first_segment());
    let old_segment = fs::read(&old_path).unwrap();
    let copy = |path: &Path| replace(path, &fs::read(path).unwrap());
    let damages: [&dyn Fn(); 11] = [
        &|| fs::write(data.join("identity"), "").unwrap(),
        &|| flip_bit(&data.join("identity"), 30),
        &|| flip_bit(&data.join("state"), 4_096 + 30),
        &|| fs::write(data.join("state"), &old_state).unwrap(),
        // The node would keep writing to the file that no longer has a name.
        &|| copy(&data.join("state")),
        &|| copy(&first_segment()),
        &|| replace(&old_path, &old_segment),
        &|| fs::write(data.join("creating"), "").unwrap(),
        &|| fs::remove_file(data.join("lock")).unwrap(),
        &|| fs::rename(data.join("log"), data.join("log.old")).unwrap(),
        &|| fs::rename(data.join("snapshots"), data.join("snapshots.old")).unwrap(),
    ];
    let connect = |server: &Server| ticketing_harness::RawClient::connect(server.address);
    let mut token = connect(&server).hold("seat", 250);
    for damage in damages {
        server.kill();
        server.restart();
        connect(&server).release_held("seat", token);
        token = connect(&server).hold("seat", 250);
        damage();
        wait_until("the damage is repaired", || {
            server.metric("storage_errors") > 0 && server.metric("storage_damaged") == 0
        });
        let lock = fs::File::open(data.join("lock")).unwrap();
        assert!(lock.try_lock().is_err(), "the directory should be locked");
    }
    server.kill();
    server.restart();
    connect(&server).release_held("seat", token);
}

#[test]
fn node_rebuilds_a_directory_that_is_emptied_while_it_creates_a_segment() {
    let mut server =
        Server::start(Options::shards(1).sections("\n[log]\nsegment_bytes = 16777216\n"));
    let connect = |server: &Server| ticketing_harness::RawClient::connect(server.address);
    let token = connect(&server).hold("seat", 250);
    let (data, log) = (server.data_dir(), server.data_dir().join("log"));
    wait_until("a segment is being created", || {
        !files(&log, "new").is_empty() || files(&log, "seg").len() > 4
    });
    for name in ["log", "snapshots", "identity", "state", "lock"] {
        fs::rename(data.join(name), data.with_file_name(name)).unwrap();
    }
    wait_until("the damage is repaired", || {
        server.metric("storage_errors") > 0 && server.metric("storage_damaged") == 0
    });
    server.kill();
    server.restart();
    connect(&server).release_held("seat", token);
}

#[test]
#[ignore = "slow: make slow-tests"]
fn cluster_restarts_after_its_files_were_deleted_on_every_node() -> Result {
    let mut cluster = Cluster::start()?;
    let token = cluster.connect(cluster.leader()?)?.hold("seat", 250);
    // A graceful shutdown repairs the files even if it follows at once.
    for is_graceful in [false, true] {
        for slot in 0..3 {
            cluster.wait_caught_up(slot)?;
            for name in ["identity", "incarnation", "state", "peers"] {
                fs::remove_file(cluster.node_dir(slot).join("data").join(name)).unwrap();
            }
            if is_graceful {
                cluster.signal(slot, Signal::TERM)?;
                assert!(cluster.wait_exit(slot)?.success());
                cluster.start_node(slot)?;
            }
        }
        for slot in 0..3 {
            let (admin, data) = (cluster.admin(slot), cluster.node_dir(slot).join("data"));
            cluster.wait_until("the files are repaired", || {
                ["identity", "incarnation", "state", "peers"]
                    .iter()
                    .all(|it| data.join(it).exists())
                    && (is_graceful || metric(admin, "storage_errors") >= 3)
            })?;
        }
        (0..3).try_for_each(|slot| cluster.kill(slot))?;
        cluster.start_all()?;
    }
    cluster
        .connect(cluster.leader()?)?
        .release_held("seat", token);
    Ok(())
}

#[test]
#[ignore = "slow: make slow-tests"]
fn leader_repairs_its_snapshot_when_a_peer_needs_it() -> Result {
    let mut cluster = Cluster::create()?;
    cluster.bootstrap()?;
    cluster.add_settings(
        "log.snapshot_log_entries = 100\nlog.scrub_interval_ms = 600000\n\
         raft.election_timeout_ms = 2000",
    )?;
    (0..2).try_for_each(|slot| cluster.spawn(slot))?;
    let leader = cluster.leader()?;
    cluster.wait_listening(leader)?;
    // The leader keeps its log for the absent node until that has been silent for an election timeout.
    std::thread::sleep(std::time::Duration::from_secs(2));
    let keys: Vec<_> = (0..120).map(|key| format!("seat-{key}")).collect();
    cluster.connect(leader)?.hold_all(&keys, 250);
    wait_until("a snapshot is written", || {
        metric(cluster.admin(leader), "snapshots") == 1
    });
    flip_bit(
        &files(&cluster.node_dir(leader).join("data/snapshots"), "snap")[0],
        4_096 + 20,
    );
    cluster.start_node(2)?;
    cluster.wait_caught_up(2)?;
    wait_for_repair(cluster.admin(leader), 1);
    Ok(())
}

#[test]
fn scrubbing_under_load_keeps_its_rate_and_finds_nothing() {
    let started = Instant::now();
    let server = Server::start(
        Options::shards(1).sections(&format!("{LOG}scrub_bytes_per_second = 1000000\n")),
    );
    let mut client = ticketing_harness::RawClient::connect(server.address);
    wait_until("five passes are complete", || {
        (0..10).for_each(|_| client.assert_usable());
        server.metric("scrub_passes") >= 5
    });
    assert_eq!(server.metric("storage_errors"), 0, "{}", server.stderr());
    let bytes = server.metric("scrubbed_bytes");
    assert!(
        bytes <= started.elapsed().as_micros() as u64 + 65_536,
        "{bytes} bytes"
    );
}

#[test]
fn warns_about_tmpfs() {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let server = Server::start(
        Options::shards(1)
            .sections(LOG)
            .data_dir(dir.path().join("data")),
    );
    assert_eq!(server.metric("storage_volatile"), 1);
    wait_until("the warning is logged", || {
        server.stderr().contains("not on durable storage")
    });
}

#[test]
fn member_does_not_start_with_a_damaged_snapshot() -> Result {
    let mut cluster = Cluster::start()?;
    let slot = cluster.leader()?;
    wait_until("the log has an entry", || {
        metric(cluster.admin(slot), "log_commands") > 0
    });
    cluster.kill(slot)?;
    flip_bit(
        &files(&cluster.node_dir(slot).join("data/snapshots"), "snap")[0],
        100,
    );
    cluster.spawn(slot)?;
    assert_eq!(cluster.wait_exit(slot)?.code(), Some(13));
    Ok(())
}
