//! The shape of the running process: rings, mappings, threads, what an idle
//! server costs.

mod support;

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use nix::sys::ptrace;
use support::sandbox::{inspectable, on_own_thread};
use support::server::http_get;
use support::{Options, PATIENCE, RawClient, Server, wait_until};

fn rings(pid: u32) -> usize {
    descriptors(pid)
        .iter()
        .filter(|link| link.contains("io_uring"))
        .count()
}

fn descriptors(pid: u32) -> Vec<String> {
    fs::read_dir(format!("/proc/{pid}/fd"))
        .expect("the process lives")
        .filter_map(|entry| fs::read_link(entry.ok()?.path()).ok())
        .map(|link| link.to_string_lossy().into_owned())
        .collect()
}

fn thread_names(pid: u32) -> Vec<String> {
    fs::read_dir(format!("/proc/{pid}/task"))
        .expect("the process lives")
        .filter_map(|entry| fs::read_to_string(entry.ok()?.path().join("comm")).ok())
        .map(|name| name.trim().to_owned())
        .collect()
}

/// The executors' names: their helper threads carry the same ones.
fn executors(pid: u32) -> usize {
    thread_names(pid)
        .into_iter()
        .filter(|name| name.starts_with("shard-") || name == "consensus")
        .collect::<BTreeSet<String>>()
        .len()
}

#[test]
fn each_executor_has_its_own_rings_and_the_segment_is_mapped() {
    for shards in [1_u16, 2, 3] {
        let server = inspectable(|| Server::start(Options::shards(shards)));
        let mut client = RawClient::connect(server.address);
        let token = client.hold("k", 5);
        client.give_back("k", token);
        let pid = server.pid();
        let (rings, executors) = (rings(pid), executors(pid));
        assert!(executors >= usize::from(shards), "{:?}", thread_names(pid));
        assert_eq!(rings, 3 * executors, "glommio has three rings per executor");

        let maps = fs::read_to_string(format!("/proc/{pid}/maps")).expect("the process lives");
        let log = server.data_dir().join("log");
        let mapped: Vec<&str> = maps
            .lines()
            .filter(|line| line.contains(&*log.to_string_lossy()))
            .collect();
        assert!(
            !mapped.is_empty(),
            "no segment of {} is mapped",
            log.display()
        );
        assert!(
            mapped.iter().all(|line| line.contains(" r--s ")),
            "segments are mapped shared and read-only: {mapped:?}"
        );
    }
}

#[test]
fn the_consensus_role_has_an_executor_of_its_own_or_shares_the_first_shards() {
    for (top, executors_expected) in [
        ("consensus_core = \"own\"", 3),
        ("consensus_core = \"shared\"", 2),
    ] {
        let server = Server::start(Options::shards(2).top(top));
        let mut client = RawClient::connect(server.address);
        for key in ["a", "b", "c", "d"] {
            let token = client.hold(key, 5);
            client.give_back(key, token);
        }
        assert_eq!(executors(server.pid()), executors_expected, "{top}");
    }
}

#[test]
fn closed_connections_leave_no_descriptor_and_an_idle_server_costs_nothing() {
    let log = "\n[log]\nsegment_bytes = 1048576\nsnapshot_log_bytes = 2097152\n";
    let server = inspectable(|| Server::start(Options::shards(2).limits(log)));
    let pid = server.pid();
    // Each segment has a descriptor, and filling them is no idling.
    server.wait_metric("log_segments", 4);
    std::thread::sleep(Duration::from_millis(500));
    let before = descriptors(pid).len();
    let clients: Vec<RawClient> = (0..200)
        .map(|_| RawClient::connect(server.address))
        .collect();
    assert!(descriptors(pid).len() >= before + 200);
    drop(clients);
    wait_until("all descriptors are given back", || {
        descriptors(pid).len() <= before
    });

    let ticks = || {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process lives");
        let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or("").split(' ').collect();
        let number = |at: usize| fields[at].parse::<u64>().expect("a number");
        number(12) + number(13)
    };
    // A tick is 10 ms, so this is at most 2 % of a core; it is far less.
    let (start, watched) = (ticks(), Duration::from_secs(3));
    std::thread::sleep(watched);
    let used = ticks() - start;
    println!("idle: {} ms of CPU in {watched:?}", used * 10);
    assert!(used <= 6, "an idle server used {used} ticks in {watched:?}");
}

#[test]
fn a_mapping_that_cannot_be_read_ends_the_process_with_a_code_of_its_own() {
    let mut server = Server::start(Options::shards(1));
    let pid = rustix::process::Pid::from_raw(i32::try_from(server.pid()).expect("a pid"))
        .expect("not zero");
    rustix::process::kill_process(pid, rustix::process::Signal::BUS).expect("it runs");
    let (status, _) = server.wait_exit();
    assert_eq!(
        status.code(),
        Some(ticketing::runtime::fatal::Fatal::MappedRead.code())
    );
}

/// The cores each thread of a process may run on, as the kernel writes them, by the thread's name.
fn cores_of_threads(pid: u32) -> Vec<(String, String)> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("the process lives");
    tasks
        .filter_map(|task| {
            // It may have ended since.
            let status = fs::read_to_string(task.ok()?.path().join("status")).ok()?;
            let field = |name: &str| {
                let line = status.lines().find(|line| line.starts_with(name));
                let value = line.and_then(|line| line.split_once(':'));
                value.map_or(String::new(), |(_, value)| value.trim().to_owned())
            };
            Some((field("Name"), field("Cpus_allowed_list")))
        })
        .collect()
}

#[test]
fn only_executors_are_pinned_and_only_if_configured() {
    let everywhere = cores_of_threads(std::process::id()).remove(0).1;
    let last = everywhere
        .rsplit(['-', ','])
        .next()
        .expect("one core")
        .to_owned();
    for (cores, expected) in [
        (format!("cores = [{last}]"), &last),
        ("cores = \"pinned\"".to_owned(), &last),
        (String::new(), &everywhere),
    ] {
        let top = format!("consensus_core = \"shared\"\n{cores}");
        let server = Server::start(Options::shards(1).top(top.leak()));
        let mut client = RawClient::connect(server.address);
        let token = client.hold("a", 5);
        client.give_back("a", token);
        let is_expected = |(name, on): &(String, String)| match name.as_str() {
            "shard-0" => on == expected,
            // The kernel's own, for what a ring cannot do without waiting.
            name => name.starts_with("iou-") || *on == everywhere,
        };
        let mut threads = cores_of_threads(server.pid());
        // One that was started for work on the disk is where its executor is until it has some, or ends.
        let deadline = Instant::now() + PATIENCE;
        while !threads.iter().all(is_expected) {
            assert!(Instant::now() < deadline, "{cores}: {threads:?}");
            threads = cores_of_threads(server.pid());
        }
        let has = |wanted: &str| threads.iter().any(|(name, _)| name == wanted);
        assert!(has("shard-0") && has("watchdog"), "{threads:?}");
    }
}

#[test]
fn probes_fail_while_an_executor_is_stalled() {
    let options = Options::shards(2).top("consensus_core = \"own\"");
    let server = inspectable(|| Server::start(options));
    let probes = || ["/healthz", "/readyz"].map(|path| http_get(server.admin, path).is_ok());
    for name in ["shard-1", "consensus"] {
        assert_eq!(probes(), [true; 2]);
        // The stopped threads resume when the tracing thread exits.
        on_own_thread(|| {
            let mut stopped = 0;
            for task in fs::read_dir(format!("/proc/{}/task", server.pid()))
                .expect("it runs")
                .flatten()
            {
                let comm = fs::read_to_string(task.path().join("comm")).unwrap_or_default();
                if comm.trim() == name {
                    let id = task
                        .file_name()
                        .to_string_lossy()
                        .parse()
                        .expect("a thread id");
                    let id = nix::unistd::Pid::from_raw(id);
                    // A new helper thread briefly has its parent's name, and cannot always be traced.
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
    // The cluster scenarios search the logs for this text.
    wait_until("it is logged", || {
        server.stderr().contains("executor stalled")
    });
    assert!(server.metric("executor_stalls") >= 2);
    RawClient::connect(server.address).hold("k", 5);
}
