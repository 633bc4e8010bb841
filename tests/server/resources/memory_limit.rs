//! Nodes keep to their memory limit, or refuse to start.

use std::fs;
use std::io::Write as _;
use std::net::Shutdown;
use std::path::PathBuf;

use ticketing_core::fatal::Fatal;
use ticketing_harness::cluster::extend_config;
use ticketing_harness::process::{Process, dying_with_parent, run, write_script};
use ticketing_harness::usage::inspect;
use ticketing_harness::{Certificate, Cluster, Options, RawClient, Server, raw, wait_until};
use ticketing_protocol::Reply;
use ticketing_protocol::extension::{ClientId, ExtReply, ExtRequest};
use ticketing_protocol::handshake::single_fingerprint;

use super::floods::{Victim, key, watch};
use crate::security::wire::client_config;

const LIMIT_BYTES: u64 = 128 << 20;
const SETTING: &str = "memory_limit_bytes = 134217728";

#[test]
#[ignore = "slow: make slow-tests"]
fn default_limits_keep_a_node_within_its_memory() {
    let limits = format!("{SETTING}\nclient_silence_ms = 300000");
    let server = Server::start(Options::shards(8).durability("memory").limits(&limits));
    let victim = Victim {
        address: &|_| server.address,
        token: String::new(),
        fingerprint: single_fingerprint(),
        tls: None,
        pids: vec![server.pid()],
    };
    // A single node does not use the part that is reserved for replication.
    assert!(victim.attack() < LIMIT_BYTES / 2);
    for reason in ["locks_per_shard", "waiters_per_shard"] {
        assert!(server.refusals(reason) > 0, "{reason}");
    }
    assert_eq!(server.metric("memory_limit_bytes"), LIMIT_BYTES);
    assert!((1 << 20..LIMIT_BYTES).contains(&server.metric("memory_used_bytes")));
}

#[test]
#[ignore = "slow: make slow-tests"]
fn a_leader_admits_no_more_than_its_smallest_member_can_hold() -> ticketing_harness::Result {
    let mut cluster = Cluster::create()?;
    cluster.start_all()?;
    let (leader, small) = (cluster.leader()?, (cluster.leader()? + 1) % 3);
    let mut client = cluster.connect(leader)?;
    let keys = Vec::from_iter((0..40_000).map(key));
    let tokens = client.hold_all(&keys, 250);

    cluster.kill(small)?;
    let path = cluster.node_dir(small).join("ticketing.toml");
    let config = fs::read_to_string(&path).unwrap();
    fs::write(
        &path,
        format!("limits.{SETTING}\nraft.settings_grace_ms = 0\n{config}"),
    )
    .unwrap();
    cluster.start_node(small)?;
    wait_until("both nodes report the lack of memory", || {
        cluster
            .log(small)
            .contains("more locks than this node has the memory for")
            && cluster
                .log(small)
                .contains("limits.waiters_per_shard times shards is")
            && cluster
                .log(leader)
                .contains(&format!("slot {small} has the memory for only"))
    });
    wait_until("the leader refuses locks", || {
        let key = format!("more-{}", client.new_id());
        matches!(client.acquire(&key, 0, 1), Reply::Busy { .. })
    });
    client.release_all(&keys[5_000..], &tokens[5_000..]);
    client.hold("fits", 1);
    Ok(())
}

#[test]
fn a_configuration_that_cannot_fit_is_refused() {
    for (shards, limits, remedy) in [
        (
            2,
            format!("{SETTING}\nlocks_per_shard = 500000"),
            "lower limits.locks_per_shard to",
        ),
        (
            8,
            "memory_limit_bytes = 67108864".to_owned(),
            "lower shards to ",
        ),
    ] {
        let mut server = Server::new(Options::shards(shards).limits(&limits));
        assert!(server.try_start().is_err());
        let (status, stderr) = server.wait_exit();
        assert_eq!(status.code(), Some(Fatal::Environment.code()));
        assert!(stderr.contains(remedy), "{stderr}");
        let config = server.data_dir().with_file_name("ticketing.toml");
        let check = run(&["check-config", config.to_str().unwrap()]);
        assert!(!check.status.success() && String::from_utf8_lossy(&check.stderr).contains(remedy));
    }
}

#[test]
fn an_ended_waiter_leaves_no_position_watcher() {
    let server = Server::start(Options::shards(8).limits("client_silence_ms = 60000"));
    let [mut ahead, mut client] = [(); 2].map(|()| RawClient::connect(server.address));
    let token = ahead.hold("k", 250);
    ahead.send_acquire("k", 255, 250);
    server.wait_metric("waiting", 1);
    client.hello(ClientId([1; 16]), "watcher");
    for _ in 0..50 {
        client.send_bytes(&watch(1, 1, 1));
        assert!(matches!(client.ext_reply(), ExtReply::Queued { .. }));
        client.send_ext([ExtRequest::Cancel {
            request_id: 2,
            acquire_id: 1,
            key: b"k",
            named: None,
        }]);
        while !matches!(client.ext_reply(), ExtReply::Cancelled { .. }) {}
    }
    client.send_bytes(&[watch(1, 1, 1), watch(3, 3, 1)].concat());
    server.wait_metric("waiting", 3);
    ahead.send_release("k", token);
    let mut positions = [(); 4].map(|()| match client.ext_reply() {
        ExtReply::Queued {
            request_id,
            position,
            ..
        } => (request_id, position.ahead),
        other => panic!("{other:?}"),
    });
    positions.sort_unstable();
    assert_eq!(positions, [(1, 0), (1, 1), (3, 1), (3, 2)]);
}

#[test]
fn a_closed_connection_leaves_no_replies_in_the_kernel() {
    let server = Server::start(Options::in_memory().limits("client_silence_ms = 300000"));
    let mut stream = RawClient::connect(server.address).into_stream();
    rustix::net::sockopt::set_socket_recv_buffer_size(&stream, 32 << 10).unwrap();
    stream
        .write_all(&Vec::from_iter(
            (1..=40_000).flat_map(|n| raw::release(n, "k", 1)),
        ))
        .unwrap();
    let (pid, client) = (server.pid(), stream.local_addr().unwrap());
    let has_unsent = || {
        let sockets = inspect(pid).tcp().unwrap();
        sockets.iter().any(|it| {
            (it.local_address, it.remote_address) == (server.address, client)
                && it.tx_queue > 100_000
        })
    };
    wait_until("the replies pile up", has_unsent);
    stream.shutdown(Shutdown::Write).unwrap();
    wait_until("the replies are discarded", || !has_unsent());
}

/// A child of this process's memory cgroup, or of the root in version 2.
struct Cgroup(PathBuf);

impl Cgroup {
    fn new(name: &str) -> Self {
        let own = fs::read_to_string("/proc/self/cgroup").unwrap();
        let (parent, file) = match own.lines().find_map(|it| it.split_once(":memory:")) {
            Some((_, path)) => (
                format!("/sys/fs/cgroup/memory{path}"),
                "memory.limit_in_bytes",
            ),
            None => ("/sys/fs/cgroup".to_owned(), "memory.max"),
        };
        let path = PathBuf::from(format!("{parent}/ticketing-{}-{name}", std::process::id()));
        fs::create_dir(&path).expect("this test needs root");
        fs::write(path.join(file), LIMIT_BYTES.to_string()).unwrap();
        Self(path)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

#[test]
#[ignore = "needs root: make bounds"]
fn bounds_no_load_gets_a_node_killed_in_a_cgroup_of_128_mib() -> ticketing_harness::Result {
    let certificate = Certificate::loopback();
    for (shards, has_tls) in [(1, false), (4, true), (8, false), (16, true)] {
        let cgroups = ["0", "1", "2"].map(Cgroup::new);
        let dir = ticketing_harness::process::temp_dir();
        let launcher = dir.path().join("launcher");
        let (prefix, binary) = (
            cgroups[0].0.display().to_string(),
            ticketing_harness::process::binary(),
        );
        let script = format!(
            "#!/bin/sh\ncase \"$1 $*\" in serve*slot-*) all=\"$*\"; slot=${{all##*slot-}}\n\
             echo $$ >\"{}${{slot%%/*}}/cgroup.procs\" || exit;; esac\nexec '{}' \"$@\"\n",
            &prefix[..prefix.len() - 1],
            binary.display()
        );
        write_script(&launcher, &script);
        let mut cluster = Cluster::create_by(&launcher, &[])?;
        cluster.set_shards(shards)?;
        cluster.add_settings("limits.client_silence_ms = 300000")?;
        for slot in (0..3).filter(|_| has_tls) {
            extend_config(&cluster.node_dir(slot), &certificate.client_section())?;
        }
        cluster.start_all()?;
        let busy_loops = [(); 8]
            .map(|()| Process::spawn(dying_with_parent("sh").args(["-c", "while :; do :; done"])));
        println!("{shards} shards:");
        let victim = Victim {
            // Every fifth connection goes to a follower.
            address: &|n| {
                cluster.client_address((cluster.leader().unwrap() + usize::from(n % 5 == 4)) % 3)
            },
            token: cluster.token("client"),
            fingerprint: cluster.fingerprint(),
            tls: has_tls.then(|| client_config(&certificate, None)),
            pids: cluster.pids(),
        };
        victim.attack();
        drop(busy_loops);
        for slot in 0..3 {
            assert!(cluster.is_running(slot), "{}", cluster.log_tails());
            assert!(cluster.log(slot).contains("memory_mib=128"));
            cluster.kill(slot)?;
            cluster.start_node(slot)?;
            cluster.wait_caught_up(slot)?;
        }
    }
    Ok(())
}
