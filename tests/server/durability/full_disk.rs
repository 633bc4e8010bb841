//! On a full disk, acquires get `Busy` while releases and expiries continue, and service resumes
//! once space is freed. These tests mount a small ext4 image and are skipped without root.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use ticketing_harness::{Options, RawClient, Server, repeat_until, wait_until};
use ticketing_protocol::Reply;

const BATCH_LEN: usize = 500;

/// A small file system that is unmounted on drop.
struct SmallDisk {
    mount_point: PathBuf,
}

impl SmallDisk {
    /// Returns `None` if mounting is not permitted.
    fn ext4(mount_point: &Path, mib: u64) -> Option<Self> {
        let image = mount_point.with_extension("ext4");
        File::create(&image)
            .and_then(|file| file.set_len(mib << 20))
            .expect("image");
        // `-m 0` below reserves no blocks for root, so the disk is equally full for every user.
        let succeeds = |program: &str, args: &[&str]| {
            Command::new(program)
                .args(args)
                .arg(&image)
                .args((program == "mount").then_some(mount_point))
                .output()
                .is_ok_and(|output| output.status.success())
        };
        let formatted = succeeds("mkfs.ext4", &["-q", "-m", "0"]);
        (formatted && succeeds("mount", &["-o", "loop"])).then(|| Self {
            mount_point: mount_point.to_path_buf(),
        })
    }

    fn filler(&self) -> PathBuf {
        self.mount_point.join("filler")
    }

    /// Uses up all free space.
    fn fill(&self) {
        let mut file = File::options()
            .create(true)
            .append(true)
            .open(self.filler())
            .expect("file");
        let mut chunk = vec![1; 1 << 20];
        while chunk.len() >= 512 {
            match file.write(&chunk) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::StorageFull => {
                    chunk.truncate(chunk.len() / 2);
                }
                Err(error) => panic!("{error}"),
            }
        }
        file.sync_all().expect("synced");
    }

    fn free_space(&self) {
        fs::remove_file(self.filler()).expect("remove filler");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount")
            .arg("-l")
            .arg(&self.mount_point)
            .status();
    }
}

fn server_on_small_disk(mib: u64, log: &'static str) -> Option<(Server, SmallDisk)> {
    let mut server = Server::start(Options::shards(2).sections(log));
    server.kill();
    let disk = SmallDisk::ext4(&server.data_dir(), mib);
    if disk.is_none() {
        ticketing_harness::skip("only root can mount a small disk");
        return None;
    }
    server.restart();
    disk.map(|disk| (server, disk))
}

/// A key of the maximum length.
fn long_key(number: usize) -> String {
    format!("{number:0>128}")
}

/// Locks `count` long keys, so that a snapshot will not fit in the disk space reserved for it.
/// Returns the fencing tokens.
fn hold_many(client: &mut RawClient, count: usize) -> Vec<u64> {
    let keys: Vec<String> = (0..count).map(long_key).collect();
    keys.chunks(BATCH_LEN)
        .flat_map(|keys| client.hold_all(keys, 250))
        .collect()
}

fn release_all(client: &mut RawClient, numbers: std::ops::Range<usize>, tokens: &[u64]) {
    let keys: Vec<String> = numbers.clone().map(long_key).collect();
    client.release_all(&keys, &tokens[numbers]);
}

/// Acquires and releases one key until the log is full.
fn churn_until_full(server: &Server, client: &mut RawClient) {
    repeat_until("an acquire gets Busy", || {
        match client.acquire("churn", 0, 250) {
            Reply::Acquired { token, .. } => {
                client.release_held("churn", token);
                false
            }
            Reply::Busy { .. } => true,
            other => panic!("{other:?}"),
        }
    });
    server.wait_metric("log_full", 1);
}

fn log_without_snapshots(segment_bytes: u32) -> &'static str {
    let never = "snapshot_log_bytes = 1000000000\nsnapshot_log_entries = 1000000000";
    format!("\n[log]\nsegment_bytes = {segment_bytes}\n{never}\n").leak()
}

#[test]
#[ignore = "slow: make slow-tests"]
fn preallocation_leaves_free_space() {
    let log = "\n[log]\nsegment_bytes = 1048576\n";
    let Some((server, _disk)) = server_on_small_disk(40, log) else {
        return;
    };
    let free_mib = || {
        let disk = rustix::fs::statvfs(server.data_dir()).expect("statvfs");
        (disk.f_bavail * disk.f_frsize) >> 20
    };
    assert!(free_mib() > 20, "too little free space to begin with");
    wait_until("the idle server preallocates segments", || free_mib() < 16);
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(
        free_mib(),
        15,
        "preallocation must stop once less than 16 MiB is free"
    );
    assert_eq!(server.metric("log_full"), 0);
}

#[test]
#[ignore = "slow: make slow-tests"]
fn rejects_acquires_until_space_is_freed() {
    // A segment holds about 250 batches. One more segment's worth of disk is reserved for
    // snapshots.
    let log = log_without_snapshots(1048576);
    let Some((mut server, disk)) = server_on_small_disk(48, log) else {
        return;
    };
    let mut client = RawClient::connect(server.address);
    let tokens = hold_many(&mut client, 16_000);
    client.hold("expires", 8);
    let mut waiter = RawClient::connect(server.address);
    let waiting = waiter.send_acquire("expires", 60, 250);
    disk.fill();
    churn_until_full(&server, &mut client);

    // Every acquire is rejected while the disk is full, whether or not it would have to wait.
    for number in 0..20 {
        for (key, wait_s) in [("free", 0), ("free", 5), ("expires", 5)] {
            let reply = client.acquire(key, wait_s, 10);
            assert!(matches!(reply, Reply::Busy { .. }), "{key}: {reply:?}");
        }
        release_all(&mut client, number * 100..(number + 1) * 100, &tokens);
        std::thread::sleep(Duration::from_millis(30));
    }
    // A client that queued before the disk filled still gets the lock when the holder's lease
    // expires.
    let granted = waiter.reply();
    assert!(
        matches!(granted, Reply::Acquired { request_id, .. } if request_id == waiting),
        "{granted:?}"
    );
    assert_eq!(server.metric("log_full"), 1);
    assert_eq!(server.metric(r#"unhealthy{reason="disk_full"}"#), 1);
    assert!(server.refusals("disk_full") >= 60);
    assert_eq!(
        server.metric("snapshots"),
        0,
        "no snapshot should succeed while the disk is full"
    );
    wait_until("the full disk is logged", || {
        server.stderr().contains("cannot allocate a log segment")
    });
    let stderr = server.stderr();
    assert_eq!(
        stderr.matches("cannot allocate a log segment").count(),
        1,
        "{stderr}"
    );

    // The server can restart on a full disk without losing locks.
    server.kill();
    server.restart();
    let mut client = RawClient::connect(server.address);
    release_all(&mut client, 2_000..2_100, &tokens);
    server.wait_metric("log_full", 1);
    let reply = client.acquire("free", 0, 10);
    assert!(matches!(reply, Reply::Busy { .. }), "{reply:?}");
    release_all(&mut client, 2_100..2_200, &tokens);

    disk.free_space();
    server.wait_metric("log_full", 0);
    client.hold("free", 10);
    for number in [0, 1_999, 2_199] {
        client.hold(&long_key(number), 10);
    }
    let reply = client.acquire(&long_key(2_200), 0, 10);
    assert!(
        matches!(reply, Reply::Busy { .. }),
        "the key should still be held: {reply:?}"
    );
    wait_until("the pending snapshot is written", || {
        server.metric("snapshots") > 0
    });
    drop(client);
    server.terminate();
    let (status, stderr) = server.wait_exit();
    assert!(status.success(), "{stderr}");
    assert_eq!(server.verify_log()["verdict"], "clean");
}

#[test]
fn disk_reserve_allows_repeated_compaction() {
    let log = log_without_snapshots(65536);
    let Some((mut server, disk)) = server_on_small_disk(24, log) else {
        return;
    };
    let mut client = RawClient::connect(server.address);
    let held = client.hold("held", 250);
    disk.fill();
    let mut granted = 0;
    repeat_until("the log has been compacted five times", || {
        match client.acquire("churn", 0, 250) {
            Reply::Acquired { token, .. } => {
                granted += 1;
                client.release_held("churn", token);
            }
            Reply::Busy { .. } => {}
            other => panic!("{other:?}"),
        }
        server.metric("snapshots") >= 5
    });
    assert!(
        granted >= 5,
        "expected at least 5 grants during five log compactions, got {granted}"
    );
    drop(client);
    server.kill();
    server.restart();
    RawClient::connect(server.address).release_held("held", held);
    drop(disk);
}

#[test]
fn restart_with_a_full_log_uses_the_reserve() {
    let log = log_without_snapshots(65536);
    let Some((mut server, disk)) = server_on_small_disk(24, log) else {
        return;
    };
    let mut client = RawClient::connect(server.address);
    let tokens = hold_many(&mut client, 4_000);
    disk.fill();
    churn_until_full(&server, &mut client);
    let log = server.data_dir().join("log");
    let segments = || fs::read_dir(&log).expect("list directory").count();
    let before = segments();

    // Use up the last segment a few blocks at a time, by repeatedly restarting the server and
    // releasing one lock. Both actions append to the log.
    let mut released = 0;
    repeat_until("a new segment is allocated", || {
        server.kill();
        server.restart();
        let mut client = RawClient::connect(server.address);
        release_all(&mut client, released..released + 1, &tokens);
        released += 1;
        segments() > before
    });
    assert!(
        released > 1,
        "more than one release should have fit in the log before a new segment was needed"
    );
    let mut client = RawClient::connect(server.address);
    release_all(&mut client, released..released + 1, &tokens);
    let reply = client.acquire("free", 0, 10);
    assert!(matches!(reply, Reply::Busy { .. }), "{reply:?}");

    disk.free_space();
    server.wait_metric("log_full", 0);
    client.hold(&long_key(0), 10);
    let reserve = server.data_dir().join("snapshots/reserve");
    wait_until("the file that reserves disk space is recreated", || {
        reserve.exists()
    });
}

#[test]
#[ignore = "slow: make slow-tests"]
fn shutdown_does_not_wait_for_free_space() {
    let log = log_without_snapshots(65536);
    let Some((mut server, disk)) = server_on_small_disk(24, log) else {
        return;
    };
    let mut client = RawClient::connect(server.address);
    let tokens = hold_many(&mut client, 4_000);
    disk.fill();
    churn_until_full(&server, &mut client);
    // Each release appends one disk block to the log. Keep releasing until the log is full.
    let mut released = 0;
    repeat_until("a release is indeterminate", || {
        match client.release(&long_key(released), tokens[released]) {
            Reply::Released { .. } => {
                released += 1;
                false
            }
            Reply::Indeterminate { .. } => true,
            other => panic!("{other:?}"),
        }
    });
    server.terminate();
    let (status, stderr) = server.wait_exit();
    assert!(status.success(), "{stderr}");
    assert!(stderr.contains("because the disk is full"), "{stderr}");

    server.log_command(&["verify"]).expect("verify log");
    disk.free_space();
    server.restart();
    let mut client = RawClient::connect(server.address);
    if released > 0 {
        client.hold(&long_key(released - 1), 10);
    }
    client.release_held(&long_key(released + 1), tokens[released + 1]);
}
