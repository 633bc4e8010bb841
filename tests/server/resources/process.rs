//! The server's threads, io_uring instances, memory mappings and descriptors.

use std::collections::BTreeSet;
use std::time::Duration;

use nix::sys::ptrace;
use procfs::process::{FDTarget, MMapPath};
use ticketing_harness::admin::http_get;
use ticketing_harness::usage::{assert_idle, descriptors, inspect, threads};
use ticketing_harness::{Options, RawClient, Server, Signal, wait_until};

use crate::sandbox::{inspectable, on_own_thread};

fn rings(pid: u32) -> usize {
    descriptors(pid)
        .iter()
        .filter(|fd| matches!(fd, FDTarget::AnonInode(name) if name.contains("io_uring")))
        .count()
}

/// Counts executors by distinct thread name, because threads spawned by an executor inherit its
/// name.
fn executors(pid: u32) -> usize {
    threads(pid)
        .into_iter()
        .map(|thread| thread.name)
        .filter(|name| name.starts_with("shard-") || name == "consensus")
        .collect::<BTreeSet<String>>()
        .len()
}

#[test]
fn executors_have_own_rings_and_segments_are_mapped() {
    for shards in [1_u16, 2, 3] {
        let server = inspectable(|| Server::start(Options::shards(shards)));
        let mut client = RawClient::connect(server.address);
        let token = client.hold("k", 5);
        client.release_held("k", token);
        let pid = server.pid();
        let (rings, executors) = (rings(pid), executors(pid));
        assert_eq!(
            executors,
            usize::from(shards) + 1,
            "one per shard, and one for consensus"
        );
        assert_eq!(
            rings,
            3 * usize::from(shards) + 1,
            "each shard should have three io_uring instances, and consensus one"
        );

        let maps = inspect(pid).maps().expect("read /proc");
        let log = server.data_dir().join("log");
        let mapped: Vec<_> = maps
            .into_iter()
            .filter(|map| matches!(&map.pathname, MMapPath::Path(path) if path.starts_with(&log)))
            .collect();
        assert!(
            !mapped.is_empty(),
            "no segment of {} is mapped",
            log.display()
        );
        assert!(
            mapped.iter().all(|map| map.perms.as_str() == "r--s"),
            "segments should be mapped shared and read-only: {mapped:?}"
        );
    }
}

#[test]
#[ignore = "slow: make slow-tests"]
fn closed_connections_leak_no_descriptors_or_cpu() {
    let log = "\n[log]\nsegment_bytes = 1048576\nsnapshot_log_bytes = 2097152\n";
    let server = inspectable(|| Server::start(Options::shards(2).sections(log)));
    let pid = server.pid();
    // Wait for segment preallocation, which opens descriptors and uses CPU.
    server.wait_metric("log_segments", 4);
    std::thread::sleep(Duration::from_millis(500));
    let before = descriptors(pid).len();
    let clients: Vec<RawClient> = (0..200)
        .map(|_| RawClient::connect(server.address))
        .collect();
    assert!(descriptors(pid).len() >= clients.len());
    drop(clients);
    wait_until("the descriptors are closed", || {
        descriptors(pid).len() <= before
    });
    assert_idle(pid);
}

#[test]
fn sigbus_has_its_own_exit_code() {
    let mut server = Server::start(Options::shards(1));
    server.signal(Signal::BUS);
    let (status, _) = server.wait_exit();
    assert_eq!(
        status.code(),
        Some(ticketing_core::fatal::Fatal::MappedRead.code())
    );
}

#[test]
#[ignore = "slow: make slow-tests"]
fn probes_fail_while_an_executor_is_stalled() {
    let server = inspectable(|| Server::start(Options::shards(2)));
    let probes = || ["/healthz", "/readyz"].map(|path| http_get(server.admin, path).is_ok());
    for name in ["shard-1", "consensus"] {
        assert_eq!(probes(), [true; 2]);
        // The stopped threads resume when the tracing thread exits.
        on_own_thread(|| {
            let mut stopped = 0;
            for thread in threads(server.pid()) {
                if thread.name == name {
                    let id = nix::unistd::Pid::from_raw(thread.pid);
                    // Ignore ptrace failures: a thread that the executor has just spawned briefly
                    // shares the executor's name, and may not be traceable.
                    stopped += ptrace::seize(id, ptrace::Options::empty())
                        .and_then(|()| ptrace::interrupt(id))
                        .map_or(0, |()| 1);
                }
            }
            assert!(stopped > 0, "this test must be allowed to ptrace its child");
            wait_until("both probes fail", || probes() == [false; 2]);
        });
        wait_until("both probes pass", || probes() == [true; 2]);
    }
    // Check the exact wording, because the cluster tests detect stalls by searching logs for it.
    wait_until("the stall is logged", || {
        server.stderr().contains("executor stalled")
    });
    assert!(server.metric("executor_stalls") >= 2);
    RawClient::connect(server.address).hold("k", 5);
}
