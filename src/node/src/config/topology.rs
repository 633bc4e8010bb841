//! Reads the CPU topology from sysfs. A *CPU* is a hardware thread, and a *core* is a physical core.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use crate::runtime::allowed_cpus;

/// The kernel's `cpu_capacity` of the fastest CPU.
const CAPACITY_FULL: usize = 1_024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cpu {
    pub id: usize,
    /// The lowest ID among its SMT siblings. The kernel's `core_id` repeats across sockets and dies.
    pub core: usize,
    pub socket: usize,
    pub numa_node: usize,
    /// Whether this process can allocate memory on that NUMA node.
    pub has_local_memory: bool,
    /// Lower for the efficiency cores of a hybrid processor.
    pub capacity: usize,
    /// The scheduler moves no thread to or from an isolated CPU.
    pub is_isolated: bool,
    /// Whether the process's affinity, and so its cpuset, includes it.
    pub is_allowed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Topology {
    /// The online CPUs, in ascending order.
    pub cpus: Vec<Cpu>,
    /// How many CPUs the process can keep busy within its cgroup's quota.
    pub quota_cpus: usize,
}

impl Topology {
    /// The topology at the first call. Later, each thread has only a part of the process's affinity.
    pub fn at_startup() -> &'static Self {
        static TOPOLOGY: LazyLock<Topology> = LazyLock::new(|| Topology {
            cpus: read_cpus(Path::new("/"), &allowed_cpus()),
            quota_cpus: std::thread::available_parallelism().map_or(1, usize::from),
        });
        &TOPOLOGY
    }
}

/// Sandboxes and some kernels lack these files. Each CPU then counts as a core of NUMA node 0.
fn read_cpus(root: &Path, allowed: &[usize]) -> Vec<Cpu> {
    let text = |path: &str| fs::read_to_string(root.join(path)).unwrap_or_default();
    let list = |path: &str| parse_list(&text(&format!("sys/devices/{path}")));
    let field = |path: &str, prefix: &str| {
        (text(path).lines()).find_map(|line| line.strip_prefix(prefix).map(str::to_owned))
    };

    let mut isolated = list("system/cpu/isolated");
    isolated.extend(parse_list(&text("sys/fs/cgroup/cpuset.cpus.isolated")));
    // That file is missing in a container and before Linux 6.8, so also find the nearest partition.
    let cgroup = field("proc/self/cgroup", "0::/").unwrap_or_default();
    let partition = Path::new(&cgroup)
        .ancestors()
        .map(|it| {
            text(&format!(
                "sys/fs/cgroup/{}/cpuset.cpus.partition",
                it.display()
            ))
        })
        .find(|it| matches!(it.trim(), "root" | "isolated"));
    if partition.is_some_and(|it| it.trim() == "isolated") {
        isolated.extend(allowed);
    }

    let with_memory = field("proc/self/status", "Mems_allowed_list:").map(|it| parse_list(&it));
    let nodes = list("system/node/online").into_iter();
    let nodes =
        Vec::from_iter(nodes.map(|it| (it, list(&format!("system/node/node{it}/cpulist")))));
    // Intel's efficiency cores may report the full capacity.
    let efficient = list("cpu_atom/cpus");
    let mut online = list("system/cpu/online");
    online.extend(allowed);
    let describe = |id: usize| {
        let first = |file: &str| list(&format!("system/cpu/cpu{id}/{file}")).pop_first();
        let numa_node = nodes
            .iter()
            .find(|it| it.1.contains(&id))
            .map_or(0, |it| it.0);
        Cpu {
            id,
            core: first("topology/thread_siblings_list").unwrap_or(id),
            socket: first("topology/physical_package_id").unwrap_or(0),
            numa_node,
            has_local_memory: with_memory
                .as_ref()
                .is_none_or(|it| it.contains(&numa_node)),
            capacity: match efficient.contains(&id) {
                true => 0,
                false => first("cpu_capacity").unwrap_or(CAPACITY_FULL),
            },
            is_isolated: isolated.contains(&id),
            is_allowed: allowed.contains(&id),
        }
    };
    online.into_iter().map(describe).collect()
}

/// Parses the kernel's list format, such as `0-3,8`. Placeholders such as `-1` give an empty set.
pub(super) fn parse_list(text: &str) -> BTreeSet<usize> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse::<usize>().ok()?..=last.parse().ok()?)
    };
    text.trim().split(',').filter_map(range).flatten().collect()
}

/// Writes that format, keeping the order.
pub(super) fn format_list(ids: impl IntoIterator<Item = usize>) -> String {
    let ids = Vec::from_iter(ids);
    let runs = ids.chunk_by(|a, b| a + 1 == *b).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    Vec::from_iter(runs).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(files: &[(&str, &str)], allowed: &[usize]) -> Vec<Cpu> {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in files {
            let path = root.path().join(file.replace('~', "sys/devices/system"));
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        }
        read_cpus(root.path(), allowed)
    }

    fn plain(id: usize) -> Cpu {
        Cpu {
            id,
            core: id,
            socket: 0,
            numa_node: 0,
            has_local_memory: true,
            capacity: CAPACITY_FULL,
            is_isolated: false,
            is_allowed: true,
        }
    }

    #[test]
    fn without_sysfs_each_allowed_cpu_is_a_core() {
        assert_eq!(read(&[], &[2, 5]), [plain(2), plain(5)]);
    }

    #[test]
    fn reads_the_online_cpus() {
        let files = [
            ("~/cpu/online", "0-1,3,2000"),
            ("~/cpu/isolated", "2-3"),
            ("~/cpu/cpu0/topology/physical_package_id", "-1"),
            ("~/cpu/cpu0/cpu_capacity", "446"),
            ("~/cpu/cpu2000/topology/thread_siblings_list", "3,2000"),
            ("~/cpu/cpu2000/topology/physical_package_id", "1"),
            ("~/node/online", "0-1,4"),
            ("~/node/node0/cpulist", "0-3"),
            ("~/node/node1/cpulist", ""),
            ("~/node/node4/cpulist", "2000"),
            ("sys/devices/cpu_atom/cpus", "1"),
            ("proc/self/status", "Name:\tx\nMems_allowed_list:\t0-1"),
        ];
        let mut expected = [0, 1, 3, 2000].map(plain);
        let [little, atom, isolated, far] = &mut expected;
        (little.capacity, little.is_allowed) = (446, false);
        atom.capacity = 0;
        isolated.is_isolated = true;
        (far.core, far.socket, far.numa_node, far.has_local_memory) = (3, 1, 4, false);
        assert_eq!(read(&files, &[1, 3, 2000]), expected);
    }

    #[test]
    fn a_cpuset_partition_can_isolate_cpus() {
        for (file, text, expected) in [
            ("cpuset.cpus.isolated", "1", true),
            ("slice/cpuset.cpus.partition", "isolated", true),
            ("slice/cpuset.cpus.partition", "isolated invalid", false),
            ("other/cpuset.cpus.partition", "isolated", false),
        ] {
            let file = format!("sys/fs/cgroup/{file}");
            let files = [("proc/self/cgroup", "0::/slice/unit"), (&file, text)];
            assert_eq!(read(&files, &[1])[0].is_isolated, expected, "{file}");
        }
    }
}
