//! Client loads that try to exhaust the memory of nodes with default limits.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, thread};

use ticketing_harness::usage::{anonymous_kib, raise_open_files};
use ticketing_harness::{Cluster, Options, RawClient, Server, raw, wait_until};
use ticketing_protocol::Reply;

const LIMIT_BYTES: u64 = 128 << 20;
const SETTING: &str = "memory_limit_bytes = 134217728";

/// Encodes request number `n`.
type Load = fn(u64) -> Vec<u8>;

fn key(n: u64) -> String {
    format!("{n:0>128}")
}

fn set(n: u64, encode: impl Fn(&[&str]) -> Vec<u8>) -> Vec<u8> {
    let keys = Vec::from_iter((0..16).map(|it| key(16 * n + it)));
    encode(&Vec::from_iter(keys.iter().map(String::as_str)))
}

/// In an order in which each can use memory beside the earlier ones. With the requests per connection.
const LOADS: [(&str, u64, Load); 6] = [
    ("held key sets", 100, |n| {
        set(n, |keys| raw::acquire_set(n, keys, 0, 250))
    }),
    ("held keys", 40_000, |n| {
        raw::acquire(n, &key(n << 8), 0, 250)
    }),
    ("waiting key sets", 2_000, |n| {
        set(n % 64 + 1, |keys| raw::acquire_set(n, keys, 255, 250))
    }),
    ("waiters", 60_000, |n| {
        raw::acquire(n, &key(16 + n % 1_024), 255, 250)
    }),
    ("releases that need ReadIndex", 40_000, |n| {
        raw::release(n, "k", 1 << 52)
    }),
    ("releases of key sets", 2_000, |n| {
        set(n, |keys| raw::release_set(n, keys, 1))
    }),
];

/// Runs every load on connections that stay open. Then opens `idle` more, which never read a reply.
fn attack(connect: impl Fn() -> Option<RawClient> + Sync, idle: usize, after_each: impl Fn(&str)) {
    const CONNECTIONS: u64 = 10;
    raise_open_files();
    let mut open: Vec<TcpStream> = Vec::new();
    for (name, count, load) in LOADS {
        let flood = |first: u64| {
            let mut stream = connect()?.into_stream();
            let mut replies = stream.try_clone().unwrap();
            thread::spawn(move || while matches!(replies.read(&mut [0; 65_536]), Ok(1..)) {});
            // The server may close a connection whose reader falls behind.
            let _ = stream.write_all(&Vec::from_iter((first..first + count).flat_map(load)));
            Some(stream)
        };
        thread::scope(|scope| {
            let all =
                Vec::from_iter((0..CONNECTIONS).map(|n| scope.spawn(move || flood(1 + n * count))));
            open.extend(all.into_iter().filter_map(|it| it.join().unwrap()));
        });
        after_each(name);
    }
    let unread = Vec::from_iter((1..20_000).flat_map(|n| raw::release(n, "k", 1)));
    for mut stream in (0..idle)
        .map_while(|_| connect())
        .map(RawClient::into_stream)
    {
        stream
            .set_write_timeout(Some(Duration::from_millis(1)))
            .unwrap();
        let _ = stream.write_all(&unread);
        open.push(stream);
    }
    after_each("unread replies");
    open.iter()
        .for_each(|it| _ = it.shutdown(std::net::Shutdown::Both));
}

fn connect_to(cluster: &Cluster, address: SocketAddr) -> Option<RawClient> {
    RawClient::try_connect_to(
        address,
        cluster.token("client").as_bytes(),
        &cluster.fingerprint(),
    )
    .ok()
}

#[test]
fn default_limits_keep_a_node_within_its_memory() {
    let server = Server::start(Options::shards(4).durability("memory").limits(SETTING));
    let connect = || RawClient::try_connect(server.address, b"").ok();
    attack(connect, 400, |load| {
        let used_kib = anonymous_kib(server.pid());
        println!("{load}: {used_kib} KiB");
        assert!(used_kib << 10 < LIMIT_BYTES * 3 / 4, "{load}");
    });
    for reason in ["locks_per_shard", "waiters_per_shard"] {
        assert!(server.refusals(reason) > 0, "{reason}");
    }
    assert_eq!(server.metric("memory_limit_bytes"), LIMIT_BYTES);
    assert!((1 << 20..LIMIT_BYTES).contains(&server.metric("memory_used_bytes")));
    assert!(!server.stderr().contains("could be killed"));
}

#[test]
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
                .contains("the default of limits.waiters_per_shard for its memory")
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
fn explicit_limits_that_do_not_fit_cause_a_warning() {
    let server =
        Server::start(Options::in_memory().limits(&format!("{SETTING}\nlocks_per_shard = 500000")));
    assert!(server.stderr().contains("lower limits.locks_per_shard to"));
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
#[ignore = "needs root: make system-test SUITE=bounds"]
fn no_load_gets_a_node_killed_in_a_cgroup_of_128_mib() -> ticketing_harness::Result {
    for shards in [1, 8] {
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
        fs::write(&launcher, script).unwrap();
        fs::set_permissions(
            &launcher,
            std::os::unix::fs::PermissionsExt::from_mode(0o755),
        )
        .unwrap();
        let mut cluster = Cluster::create_by(&launcher, &[])?;
        cluster.set_shards(shards)?;
        cluster.start_all()?;
        let connect = || connect_to(&cluster, cluster.client_address(cluster.leader().ok()?));
        attack(connect, 2_000, |load| {
            println!(
                "{shards} shards, {load}: {:?} KiB",
                Vec::from_iter(cluster.pids().into_iter().map(anonymous_kib))
            );
        });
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
