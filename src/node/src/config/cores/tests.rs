use super::CoreChoice::{Any, Pinned, These};
use super::*;
use crate::config::topology::parse_list;
use crate::limits::SHARDS_DEFAULT_MAX;

/// Siblings have consecutive numbers, as in most virtual machines. Each socket is a NUMA node.
fn adjacent(sockets: usize, cores: usize, threads: usize) -> Topology {
    machine(sockets * cores * threads, |id| {
        (id - id % threads, id / threads / cores)
    })
}

/// All cores are numbered before their siblings, as on most physical machines.
fn strided(sockets: usize, cores: usize, threads: usize) -> Topology {
    let all = sockets * cores;
    machine(all * threads, |id| (id % all, id % all / cores))
}

fn machine(count: usize, core_and_socket: impl Fn(usize) -> (usize, usize)) -> Topology {
    let cpu = |id| {
        let (core, socket) = core_and_socket(id);
        Cpu {
            id,
            core,
            socket,
            numa_node: socket,
            has_local_memory: true,
            capacity: 1,
            is_isolated: false,
            is_allowed: true,
        }
    };
    Topology {
        cpus: (0..count).map(cpu).collect(),
        quota_cpus: count,
    }
}

impl Topology {
    fn with(mut self, list: &str, change: impl Fn(&mut Cpu, bool)) -> Self {
        let ids = parse_list(list);
        for cpu in &mut self.cpus {
            change(cpu, ids.contains(&cpu.id));
        }
        self
    }

    fn allow(self, list: &str) -> Self {
        self.with(list, |cpu, is_listed| cpu.is_allowed = is_listed)
    }

    fn isolate(self, list: &str) -> Self {
        self.with(list, |cpu, is_listed| cpu.is_isolated = is_listed)
    }
}

/// Asserts `EXECUTORS / HELPERS` at the default shard count, and returns the warnings.
#[track_caller]
fn expect(choice: CoreChoice, topology: &Topology, expected: &str) -> String {
    let shards = choice.default_shards(topology, SHARDS_DEFAULT_MAX);
    let placement = choice.place(topology, shards + 1).unwrap();
    let executors = match placement.executors.is_empty() {
        true => format!("{} unpinned", shards + 1),
        false => format_list(placement.executors.iter().map(|it| it.cpu)),
    };
    let helpers = format_list(placement.helper_cpus);
    assert_eq!(format!("{executors} / {helpers}"), expected);
    placement.warnings.concat()
}

#[test]
fn each_executor_gets_a_physical_core_of_one_numa_node() {
    for (topology, expected) in [
        (adjacent(1, 2, 1), "1,0 / 0"),
        (adjacent(2, 4, 2), "15,13,11,9 / 0-13"),
        (strided(2, 4, 2), "15,14,13,12 / 0-6,8-14"),
        (adjacent(1, 3, 4), "11,7,3 / 0-7"),
        (adjacent(2, 16, 2), "63,61,59,57,55,53,51,49,47 / 0-61"),
        (machine(8, |id| (id, id % 2)), "7,5,3,1 / 0-6"),
        (adjacent(256, 4, 2), "2047,2045,2043,2041 / 0-2045"),
    ] {
        assert_eq!(expect(Pinned, &topology, expected), "");
    }
    expect(Any, &strided(2, 3, 2), "6 unpinned / 0-11");
    expect(Any, &strided(2, 96, 2), "9 unpinned / 0-383");
    expect(Any, &adjacent(1, 1, 1), "2 unpinned / 0");
}

#[test]
fn prefers_large_numa_nodes_local_memory_the_same_socket_and_fast_cores() {
    expect(Pinned, &adjacent(2, 4, 1).allow("0-6"), "3,2,1,0 / 0-2,4-6");
    expect(Pinned, &adjacent(2, 3, 1), "5,4,3,2,1,0 / 0-4");
    let one_bank = adjacent(2, 4, 1).with("0-3", |cpu, has| cpu.has_local_memory = has);
    expect(Pinned, &one_bank, "3,2,1,0 / 0-2,4-7");
    let split = adjacent(4, 2, 1).with("2-3,6-7", |cpu, is_second| cpu.socket = is_second.into());
    expect(Pinned, &split, "7,6,3,2,5,4,1,0 / 0-6");
    let hybrid = adjacent(1, 4, 1).with("0-1", |cpu, is_fast| cpu.capacity = is_fast.into());
    expect(Pinned, &hybrid, "1,0,3,2 / 0,2-3");
}

#[test]
fn cpusets_and_quotas_lower_the_shard_count() {
    expect(Pinned, &strided(1, 4, 2).allow("0-3"), "3,2,1,0 / 0-2");
    expect(Pinned, &adjacent(1, 4, 2).allow("0-3"), "3,1 / 0-1");
    for (quota_cpus, expected) in [(1, "7,5 / 0-5"), (3, "7,5,3 / 0-5")] {
        expect(
            Pinned,
            &Topology {
                quota_cpus,
                ..adjacent(1, 4, 2)
            },
            expected,
        );
    }
}

#[test]
fn a_single_core_is_shared_with_a_warning() {
    for (topology, expected) in [
        (adjacent(1, 1, 2), "1,0 / 0"),
        (strided(1, 4, 2).allow("1,5"), "5,1 / 1"),
    ] {
        assert!(expect(Pinned, &topology, expected).ends_with("provide a second core"));
    }
}

#[test]
fn threads_do_not_pile_up_on_an_isolated_cpu() {
    let host = |allowed| adjacent(1, 8, 1).isolate("5-7").allow(allowed);
    assert_eq!(expect(Any, &host("0-4"), "5 unpinned / 0-4"), "");
    expect(Any, &host("5-7"), "7,6,5 / 5-6");
    expect(Any, &host("4-7"), "7,6,5 / 4");
    expect(Any, &host("7"), "2 unpinned / 7");
    assert!(expect(Any, &host("2-7"), "3 unpinned / 2-4").contains("isolated CPUs (5-7)"));
    expect(Pinned, &host("0-7").isolate("1-3"), "3,2,1 / 0,4-7");
    expect(Pinned, &host("0-3").isolate("1"), "1,3,2,0 / 0,2-3");
    expect(These(vec![7, 6]), &host("5-7"), "7,6 / 5");
    let crowded = Any.place(&host("5-7"), 5).unwrap();
    assert_eq!(
        crowded.summary().unwrap(),
        "consensus on CPU 7 · shards on 6,5-6,5 · NUMA node 0 · other threads on 5-6"
    );
    assert!(crowded.warnings[0].contains("lower shards to 2"));
}

#[test]
fn a_list_sets_the_shard_count_and_is_checked_against_the_machine() {
    let host = strided(1, 4, 2).allow("1-7");
    let warning = expect(These(vec![7, 5, 3]), &host, "7,5,3 / 1-2,4-6");
    assert!(warning.contains("consensus (CPU 7) and shard-1 (CPU 3) share"));
    let error = |choice: CoreChoice, executors| choice.place(&host, executors).unwrap_err();
    assert!(error(These(vec![1, 0]), 2).contains("may not run on CPU 0, only on 1-7"));
    assert!(error(These(vec![1, 8]), 2).contains("no online CPU 8"));
    assert!(error(Pinned, 8).contains("this process may use 7"));
    assert!(error(Pinned, 9).contains("this machine has 8"));
    assert_eq!(
        These((0..999).collect()).default_shards(&host, 1),
        *SHARDS.end()
    );
}

#[test]
fn no_cpuset_makes_threads_share_a_core_needlessly() {
    for host in [adjacent(2, 2, 2), strided(2, 2, 2), adjacent(1, 2, 4)] {
        for isolated in ["", "1", "2-5", "0-7"] {
            for mask in 1..256 {
                let list = format_list((0..8).filter(|id| mask >> id & 1 == 1));
                check_every_shard_count(&host.clone().isolate(isolated).allow(&list));
            }
        }
    }
}

fn check_every_shard_count(host: &Topology) {
    let cpus = allowed(host);
    let cores = count_cores(&cpus);
    assert!(Pinned.default_shards(host, SHARDS_DEFAULT_MAX) < cores.max(2));
    for count in 2..=cpus.len() {
        let placement = Pinned.place(host, count).unwrap();
        let used = Vec::from_iter(placement.executors.iter().map(|it| host.cpus[it.cpu]));
        let helpers = Vec::from_iter(placement.helper_cpus.iter().map(|&id| host.cpus[id]));
        assert_eq!(cpus.iter().filter(|it| used.contains(it)).count(), count);
        assert_eq!(count_cores(&used), count.min(cores), "{host:?}");
        assert_eq!(placement.warnings.is_empty(), count <= cores);
        let apart = |cpus: &[Cpu]| cpus.iter().filter(|it| it.core != used[0].core).count();
        assert_eq!(apart(&used), apart(&cpus).min(count - 1), "{host:?}");
        assert!(!helpers.is_empty() && helpers.iter().all(|it| it.is_allowed));
        assert!(cores == 1 || apart(&helpers) == helpers.len(), "{host:?}");
    }
}
