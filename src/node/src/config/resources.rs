//! Fits a config to the CPUs and the memory. A lack of either is not a parse error, because configs are
//! also read in shells and on other machines.

use super::topology::Topology;
use super::{Config, CoreChoice, Limits, MemoryBudget, Placement, in_range};
use crate::limits;
use crate::runtime::memlock_bytes;

impl Config {
    /// Places the threads on the CPUs that this process could use when it started.
    ///
    /// # Errors
    /// Those CPUs do not satisfy `cores`.
    pub fn placement(&self) -> Result<Placement, String> {
        self.cores.place(Topology::at_startup(), self.executors())
    }
}

pub(super) fn shards(
    configured: Option<i64>,
    cores: &CoreChoice,
    written: Limits,
    has_tls: bool,
    problems: &mut Vec<String>,
) -> u16 {
    let shards = match configured {
        Some(shards) => in_range("shards", shards, &limits::SHARDS),
        None => {
            let max = default_shards_max(memlock_bytes());
            let wanted = cores.default_shards(Topology::at_startup(), max) as u16;
            let fit = MemoryBudget::new(written, wanted, has_tls).shards_that_fit();
            Ok(fit.unwrap_or(1).into())
        }
    };
    shards
        .map_err(|problem| problems.push(problem))
        .unwrap_or(1) as u16
}

pub(super) fn default_shards_max(memlock_bytes: Option<u64>) -> usize {
    match memlock_bytes {
        Some(..limits::MEMLOCK_LARGE_BYTES) => limits::SHARDS_DEFAULT_MAX_LOW_MEMLOCK,
        _ => limits::SHARDS_DEFAULT_MAX,
    }
}
