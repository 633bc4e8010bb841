//! Chooses the default shard count and the CPU of each thread, as pure functions of the `cores` setting
//! and the topology (`docs/reference/resources.md`).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::topology::{Cpu, Topology, format_list};
use crate::limits::{NUMA_NODE_CORES_MIN, SHARDS};
use crate::runtime;

/// Consensus and one shard.
const EXECUTORS_MIN: usize = 2;
const CONSENSUS: &str = "consensus";

/// The `cores` setting.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(
    rename_all = "lowercase",
    expecting = "cores is \"any\", \"pinned\", or a list like [2, 3]"
)]
pub enum CoreChoice {
    /// Left to the scheduler, unless it would keep all threads on one CPU.
    #[default]
    Any,
    /// Pinned to a physical core each.
    Pinned,
    /// Pinned to these CPUs, the consensus thread first.
    #[serde(untagged)]
    These(Vec<usize>),
}

/// The CPUs on which a node's threads run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// Consensus, then the shards, but only those that are pinned.
    pub executors: Vec<PinnedExecutor>,
    /// The affinity of every thread that is not pinned.
    pub helper_cpus: Vec<usize>,
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedExecutor {
    /// `consensus` or `shard-N`, like its thread.
    pub name: String,
    pub cpu: usize,
    /// The lowest-numbered CPU of the same physical core.
    pub core: usize,
    pub numa_node: usize,
}

impl Placement {
    /// One line for the log and for `status`, if the executors are pinned.
    #[must_use]
    pub fn summary(&self) -> Option<String> {
        let first = self.executors.first()?;
        let (consensus, shards) = match first.name == CONSENSUS {
            true => (format!("on CPU {}", first.cpu), &self.executors[1..]),
            false => ("unpinned".to_owned(), &self.executors[..]),
        };
        let shards = match shards {
            [] => "unpinned".to_owned(),
            _ => format!("on {}", format_list(shards.iter().map(|it| it.cpu))),
        };
        let nodes = BTreeSet::from_iter(self.executors.iter().map(|it| it.numa_node));
        Some(format!(
            "consensus {consensus} · shards {shards} · NUMA node{} {} · other threads on {}",
            if nodes.len() == 1 { "" } else { "s" },
            format_list(nodes),
            format_list(self.helper_cpus.iter().copied()),
        ))
    }

    /// This placement as it is now: `taskset`, a changed cpuset or CPU hotplug can move a running thread.
    #[must_use]
    pub fn current(&self) -> Self {
        self.observed(&runtime::thread_cpus(), Topology::at_startup())
    }

    /// `threads` has the name and the affinity of each thread.
    fn observed(&self, threads: &[(String, Vec<usize>)], topology: &Topology) -> Self {
        let (mut executors, mut moved) = (Vec::new(), Vec::new());
        for planned in &self.executors {
            let thread = threads.iter().find(|it| it.0 == planned.name);
            let Some((name, cpus)) = thread.filter(|it| it.1 != [planned.cpu]) else {
                executors.push(planned.clone());
                continue;
            };
            let list = format_list(cpus.iter().copied());
            moved.push(format!("{name} from CPU {} to {list}", planned.cpu));
            let cpu = topology.cpus.iter().find(|it| *cpus == [it.id]);
            executors.extend(cpu.map(|cpu| PinnedExecutor::new(name.clone(), cpu)));
        }
        // The kernel places its io_uring workers, and a new disk I/O thread has its executor's CPU at first.
        let is_helper = |name: &str| {
            !["iou-", "blocking"].iter().any(|it| name.starts_with(it))
                && self.executors.iter().all(|it| it.name != name)
        };
        let helpers = threads.iter().filter(|it| is_helper(&it.0));
        let helpers = BTreeSet::from_iter(helpers.flat_map(|it| it.1.iter().copied()));
        let mut current = Self {
            executors,
            ..self.clone()
        };
        if !helpers.is_empty() {
            current.helper_cpus = Vec::from_iter(helpers);
        }
        if !moved.is_empty() {
            current.warnings = vec![format!(
                "cores: since the start, taskset, a cpuset or CPU hotplug has moved {}; restart the \
                 node to pin its executors again",
                moved.join(", ")
            )];
            let cores = count_cores(&allowed(topology));
            current
                .warnings
                .extend(sharing_warning(&current.executors, cores));
        }
        current
    }
}

impl PinnedExecutor {
    fn new(name: String, cpu: &Cpu) -> Self {
        Self {
            name,
            cpu: cpu.id,
            core: cpu.core,
            numa_node: cpu.numa_node,
        }
    }
}

impl CoreChoice {
    /// Finds the errors that do not depend on the machine.
    pub(super) fn check(&self, executors: usize) -> Result<(), String> {
        let Self::These(ids) = self else {
            return Ok(());
        };
        let mut seen = BTreeSet::new();
        match ids.iter().find(|&id| !seen.insert(id)) {
            Some(id) => Err(format!("cores: CPU {id} is listed twice")),
            None if ids.len() < executors => Err(too_few(executors, "the list has", ids.len())),
            None => Ok(()),
        }
    }

    /// Leaves a physical core for consensus. Only a list can exceed `shards_max`.
    pub(super) fn default_shards(&self, topology: &Topology, shards_max: usize) -> usize {
        if let Self::These(ids) = self {
            return ids.len().saturating_sub(1).clamp(1, *SHARDS.end());
        }
        let mut cpus = allowed(topology);
        if self.pins(&cpus) {
            cpus = ranked(&cpus);
            let home = cpus.first().map(|it| it.numa_node);
            narrow(&mut cpus, EXECUTORS_MIN, |it| it.is_isolated);
            narrow(&mut cpus, NUMA_NODE_CORES_MIN, |it| {
                Some(it.numa_node) == home
            });
        } else {
            narrow(&mut cpus, 1, |it| !it.is_isolated);
        }
        let cores = count_cores(&cpus).min(topology.quota_cpus);
        cores.saturating_sub(1).clamp(1, shards_max)
    }

    /// Fails if the process may not use a listed CPU, or has too few for `"pinned"`.
    pub(super) fn place(&self, topology: &Topology, executors: usize) -> Result<Placement, String> {
        let cpus = allowed(topology);
        let mut chosen = match self {
            Self::These(ids) => ids
                .iter()
                .map(|&id| listed(topology, id))
                .collect::<Result<_, _>>()?,
            Self::Pinned if cpus.len() < executors => {
                return Err(match topology.cpus.len() < executors {
                    true => too_few(executors, "this machine has", topology.cpus.len()),
                    false => too_few(executors, "this process may use", cpus.len()),
                });
            }
            _ if self.pins(&cpus) => {
                // "any" accepts every shard count, so the shards may have to share CPUs.
                let ranked = ranked(&cpus);
                let repeated = ranked.iter().chain(ranked[1..].iter().cycle());
                Vec::from_iter(repeated.take(executors).copied())
            }
            _ => return Ok(unpinned(cpus)),
        };
        chosen.truncate(executors);
        let describe = |(index, cpu): (usize, &Cpu)| match index {
            0 => PinnedExecutor::new(CONSENSUS.to_owned(), cpu),
            _ => PinnedExecutor::new(format!("shard-{}", index - 1), cpu),
        };
        let executors = Vec::from_iter(chosen.iter().enumerate().map(describe));
        Ok(Placement {
            warnings: Vec::from_iter(sharing_warning(&executors, count_cores(&cpus))),
            helper_cpus: helper_cpus(cpus, &chosen),
            executors,
        })
    }

    fn pins(&self, cpus: &[Cpu]) -> bool {
        let balanced = cpus.iter().filter(|it| !it.is_isolated).count();
        *self != Self::Any || (balanced < EXECUTORS_MIN && cpus.len() >= EXECUTORS_MIN)
    }
}

/// Orders the CPUs for the executors: one of each core, then the siblings, and those of consensus last.
fn ranked(cpus: &[Cpu]) -> Vec<Cpu> {
    let mut nodes = BTreeMap::<_, Vec<_>>::new();
    for cpu in cpus {
        nodes.entry(cpu.numa_node).or_default().push(cpu);
    }
    // High numbers win all ties, because CPU 0 tends to handle the most interrupts.
    let merits = BTreeMap::from_iter(nodes.into_iter().map(|(node, cpus)| {
        let isolated = count_cores(cpus.iter().copied().filter(|it| it.is_isolated));
        (node, (isolated, count_cores(cpus), node))
    }));
    let merit = |cpu: &Cpu, home_socket: Option<usize>| {
        let node = (
            cpu.has_local_memory,
            Some(cpu.socket) == home_socket,
            merits[&cpu.numa_node],
        );
        (cpu.is_isolated, node, cpu.capacity, cpu.core, cpu.id)
    };
    let Some(consensus) = cpus.iter().max_by_key(|it| merit(it, None)) else {
        return Vec::new();
    };
    let mut cpus = cpus.to_vec();
    cpus.sort_by_key(|it| Reverse(merit(it, Some(consensus.socket))));
    let mut uses = BTreeMap::new();
    let mut rounds = Vec::from_iter(cpus.into_iter().map(|cpu| {
        let round = *uses.entry(cpu.core).and_modify(|it| *it += 1).or_insert(0);
        (round, cpu)
    }));
    rounds.sort_by_key(|&(round, cpu)| (round > 0 && cpu.core == consensus.core, round));
    rounds.into_iter().map(|(_, cpu)| cpu).collect()
}

fn helper_cpus(mut cpus: Vec<Cpu>, executors: &[Cpu]) -> Vec<usize> {
    narrow(&mut cpus, 1, |it| it.id != executors[0].id);
    narrow(&mut cpus, 1, |it| it.core != executors[0].core);
    narrow(&mut cpus, 1, |it| !it.is_isolated);
    // On other CPUs, the scheduler moves a thread away from a busy shard.
    narrow(&mut cpus, 1, |it| it.is_isolated && !executors.contains(it));
    cpus.iter().map(|it| it.id).collect()
}

/// Avoids the isolated CPUs, on which threads would stay however busy they are.
fn unpinned(all: Vec<Cpu>) -> Placement {
    let mut cpus = all.clone();
    narrow(&mut cpus, 1, |it| !it.is_isolated);
    let warning = (cpus.len() < all.len()).then(|| {
        format!(
            "cores: only pinned executors can use isolated CPUs ({}); set cores = \"pinned\", or leave \
             them out of the service's CPUAffinity",
            format_list(all.iter().filter(|it| it.is_isolated).map(|it| it.id))
        )
    });
    Placement {
        executors: Vec::new(),
        helper_cpus: cpus.iter().map(|it| it.id).collect(),
        warnings: Vec::from_iter(warning),
    }
}

/// Names the first two executors on one core. The process may use `cores` of them.
fn sharing_warning(executors: &[PinnedExecutor], cores: usize) -> Option<String> {
    let (a, b) = executors
        .iter()
        .enumerate()
        .find_map(|(at, a)| Some((a, executors[at + 1..].iter().find(|b| b.core == a.core)?)))?;
    let remedy = match cores {
        _ if cores >= executors.len() => "list CPUs of different cores (see `lscpu -e`)".to_owned(),
        EXECUTORS_MIN.. => format!("lower shards to {}, or provide more cores", cores - 1),
        _ => "provide a second core".to_owned(),
    };
    Some(format!(
        "cores: {} (CPU {}) and {} (CPU {}) share a physical core, which slows both; {remedy}",
        a.name, a.cpu, b.name, b.cpu
    ))
}

fn listed(topology: &Topology, id: usize) -> Result<Cpu, String> {
    match topology.cpus.iter().find(|it| it.id == id) {
        Some(cpu) if cpu.is_allowed => Ok(*cpu),
        Some(_) => Err(format!(
            "cores: this process may not run on CPU {id}, only on {}; add it to the service's \
             CPUAffinity and cpuset, or list another",
            format_list(allowed(topology).iter().map(|it| it.id))
        )),
        None => Err(format!(
            "cores: this machine has no online CPU {id}; choose from {}",
            format_list(topology.cpus.iter().map(|it| it.id))
        )),
    }
}

fn too_few(executors: usize, source: &str, cpus: usize) -> String {
    format!(
        "cores: each executor needs its own CPU, {executors} in total, but {source} {cpus}; provide \
         more CPUs{} or set cores = \"any\"",
        if cpus < EXECUTORS_MIN {
            ""
        } else {
            ", lower shards,"
        }
    )
}

fn allowed(topology: &Topology) -> Vec<Cpu> {
    Vec::from_iter(topology.cpus.iter().copied().filter(|it| it.is_allowed))
}

/// Keeps only the preferred CPUs, if they span at least `cores_min` cores.
fn narrow(cpus: &mut Vec<Cpu>, cores_min: usize, is_preferred: impl Fn(&Cpu) -> bool) {
    if count_cores(cpus.iter().filter(|it| is_preferred(it))) >= cores_min {
        cpus.retain(is_preferred);
    }
}

fn count_cores<'a>(cpus: impl IntoIterator<Item = &'a Cpu>) -> usize {
    BTreeSet::from_iter(cpus.into_iter().map(|it| it.core)).len()
}

#[cfg(test)]
mod tests;
