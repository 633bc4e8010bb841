//! The `cores` setting: whether and where executors are pinned.

use serde::Deserialize;

/// Placement of the executors on CPU cores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(
    rename_all = "lowercase",
    expecting = "cores is \"any\", \"pinned\", or a list like [2, 3]"
)]
pub enum CoreChoice {
    #[default]
    Any,
    /// Pinned to the highest-numbered cores, because core 0 tends to handle the most interrupts.
    Pinned,
    /// Pinned to these cores, the consensus executor first.
    #[serde(untagged)]
    These(Vec<usize>),
}

impl CoreChoice {
    /// Chooses a CPU core for each executor from `allowed`, which must be sorted. Returns an empty
    /// list if pinning is off.
    ///
    /// # Errors
    ///
    /// Fails if there are too few cores, or a configured core is repeated or not in `allowed`.
    pub fn assign(&self, executors: usize, allowed: &[usize]) -> Result<Vec<usize>, String> {
        let mut cores: Vec<usize> = match self {
            Self::Any => return Ok(Vec::new()),
            Self::Pinned => allowed.iter().rev().copied().collect(),
            Self::These(cores) => cores.clone(),
        };
        if cores.len() < executors {
            let source = if *self == Self::Pinned {
                "this process may use"
            } else {
                "the list has"
            };
            return Err(format!(
                "cores: each executor needs its own core, {executors} in total, but {source} {}; \
                 provide more cores, lower shards, or set cores = \"any\"",
                cores.len()
            ));
        }
        for (index, core) in cores.iter().enumerate() {
            if !allowed.contains(core) {
                return Err(format!(
                    "cores: this process may not run on core {core}; see `taskset -p` and the \
                     service's CPUAffinity"
                ));
            }
            if cores[..index].contains(core) {
                return Err(format!("cores: core {core} is listed twice"));
            }
        }
        cores.truncate(executors);
        Ok(cores)
    }
}
