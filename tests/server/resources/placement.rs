//! The threads run where `status` says, and hosts may differ in their CPUs.

use procfs::process::Status;
use rustix::thread::{CpuSet, Pid, sched_setaffinity};
use ticketing_harness::admin::http_get;
use ticketing_harness::process::run;
use ticketing_harness::usage::threads;
use ticketing_harness::{Options, RawClient, Server, wait_for};
use ticketing_node::admin::NodeStatus;
use ticketing_node::runtime::allowed_cpus;

fn affinity(thread: &Status) -> Vec<usize> {
    let ranges = thread.cpus_allowed_list.iter().flatten();
    Vec::from_iter(ranges.flat_map(|&(first, last)| first as usize..=last as usize))
}

#[test]
fn every_thread_runs_where_status_says() {
    let [.., low, high] = allowed_cpus()[..] else {
        return ticketing_harness::skip("pinning needs two CPUs");
    };
    let list = format!("[{low}, {high}]");
    for cores in ["'any'", "'pinned'", &list] {
        let options = Options::shards(1).default_log();
        let server = Server::start(options.settings(&format!("cores = {cores}")));
        RawClient::connect(server.address).hold("a", 5);
        // This reads the config again, on a thread that has lost a CPU.
        server.reload();
        let status = http_get(server.admin, "/status").unwrap();
        let placement = serde_json::from_str::<NodeStatus>(&status)
            .unwrap()
            .placement;
        let pinned = Vec::from_iter(placement.executors.iter().map(|it| it.cpu));
        assert_eq!(pinned.is_empty(), cores == "'any'");
        assert!(cores != list || pinned == [low, high]);
        if let Some(summary) = placement.summary() {
            assert!(!placement.helper_cpus.contains(&pinned[0]));
            assert!(server.stderr().contains(&summary));
            let status = run(&["status", "--admin", &server.admin.to_string()]);
            assert!(String::from_utf8_lossy(&status.stdout).contains(&summary));
        }

        let is_expected = |thread: &Status| {
            match placement.executors.iter().find(|it| it.name == thread.name) {
                Some(executor) => affinity(thread) == [executor.cpu],
                // By default, the kernel chooses the CPUs of its io_uring workers.
                None if pinned.is_empty() && thread.name.starts_with("iou-") => true,
                None => affinity(thread) == placement.helper_cpus,
            }
        };
        // A new disk I/O thread inherits its executor's affinity until it runs its first job.
        let threads = wait_for(&format!("the affinities match {placement:?}"), || {
            Some(threads(server.pid())).filter(|threads| threads.iter().all(is_expected))
        });
        let has = |wanted: &str| threads.iter().any(|thread| thread.name == wanted);
        assert!(has("shard-0") && has("watchdog"), "{threads:?}");
        assert_eq!(has("glommio-helper"), !pinned.is_empty());
    }
}

#[test]
fn status_follows_a_change_of_affinity() {
    let [.., low, high] = allowed_cpus()[..] else {
        return ticketing_harness::skip("pinning needs two CPUs");
    };
    let server = Server::start(Options::shards(1).settings(&format!("cores = [{low}, {high}]")));
    let status_after_moving_to = |cpus: &[usize]| {
        let mut set = CpuSet::new();
        cpus.iter().for_each(|&cpu| set.set(cpu));
        for thread in threads(server.pid()) {
            // The thread may have exited.
            let _ = sched_setaffinity(Pid::from_raw(thread.pid), &set);
        }
        let status = run(&["status", "--admin", &server.admin.to_string()]);
        String::from_utf8_lossy(&status.stdout).into_owned()
    };
    let text = status_after_moving_to(&[low]);
    for expected in [
        format!("consensus on CPU {low} · shards on {low} ·"),
        format!("other threads on {low}\n"),
        format!("moved shard-0 from CPU {high} to {low};"),
        "share a physical core".to_owned(),
    ] {
        assert!(text.contains(&expected), "{text}");
    }
    let text = status_after_moving_to(&[low, high]);
    assert!(
        !text.contains("consensus on") && text.contains("moved consensus"),
        "{text}"
    );
}

#[test]
fn fewer_shards_keep_more_locks_than_their_limit() {
    let mut server = Server::start(Options::shards(4).limits("locks_per_shard = 100"));
    let keys = Vec::from_iter((0..160).map(|it| format!("key-{it}")));
    let tokens = RawClient::connect(server.address).hold_all(&keys, 250);
    server.kill();
    server.set_shards(1);
    server.restart();
    server.wait_metric("locks_held", 160);
    RawClient::connect(server.address).release_all(&keys, &tokens);
}
