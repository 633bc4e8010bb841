//! The core's initial state and its validation.

use super::config::{Config, ConfigEntry, Configs};
use super::message::{EntryId, Exclusion, Snapshot};
use crate::types::{HardState, LogIndex, NodeId, Term};

/// The persisted state and the settings needed to start the Raft core.
#[derive(Debug, Clone)]
pub struct Start {
    pub node_id: NodeId,
    /// Term and vote.
    pub hard_state: HardState,
    /// See [`crate::NodeState::uncertain_term`].
    pub uncertain_term: Option<Term>,
    /// See [`crate::NodeState::known_commit`].
    pub known_commit: LogIndex,
    /// See [`crate::NodeState::ceiling`]. It matters only with an `uncertain_term`.
    pub ceiling: LogIndex,
    /// The last [`super::Output::PersistExclusion`] that became durable.
    pub exclusion: Option<Exclusion>,
    /// The entry just before the log's first.
    pub base: EntryId,
    /// Describes the log after `base`, in order, as runs of consecutive entries (such as one per
    /// batch).
    pub extents: Vec<Extent>,
    /// The newest snapshot, if any. Its last entry must be `base` or in the log; otherwise the
    /// caller must first reset the log to the snapshot.
    pub snapshot: Option<Snapshot>,
    /// The snapshot's configuration and those in the log, in order ([`ConfigEntry::list`]).
    pub configs: Vec<ConfigEntry>,
    pub timing: Timing,
    /// The seed for timeout jitter. Use a different one on each node and at each start.
    pub seed: u64,
}

/// Consecutive entries of a log, of one term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// The index of the last entry in this run. The run starts right after the previous run.
    pub last_index: LogIndex,
    pub term: Term,
    /// The total payload size, at most [`crate::limits::MAX_APPEND_BYTES`].
    pub bytes: u64,
    pub kind: ExtentKind,
}

/// The type of the entries in a run of log entries. A configuration entry always forms a run by
/// itself, and is also listed in [`Start::configs`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExtentKind {
    /// The first entry of a leader's term.
    Noop,
    /// Commands of the state machine.
    Commands,
    Config,
}

/// Timeouts and intervals, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    pub heartbeat_ms: u64,
    /// The minimum election timeout, randomized up to twice this value. Also the timeout for leader
    /// stickiness, CheckQuorum and leadership transfer. A slow cluster extends it.
    pub election_ms: u64,
    /// How long a write may stall before the disk is considered hung.
    pub disk_hung_ms: u64,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat_ms: 50,
            election_ms: 500,
            disk_hung_ms: 1_000,
        }
    }
}

/// Inconsistent persisted state or invalid settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    /// The last log entry has a higher term than the node's persisted current term.
    #[error(
        "the log has entries from term {log}, but the hard state is at term {state}; replace the \
         node"
    )]
    LogAheadOfTerm {
        /// The log's last term.
        log: Term,
        /// The term in the persisted hard state.
        state: Term,
    },
    /// The hard state has a vote in term 0.
    #[error("the hard state has an invalid vote in term 0; replace the node")]
    VoteInTermZero,
    #[error("log entries are out of order at index {0}; replace the node")]
    LogOutOfOrder(LogIndex),
    #[error("the log does not continue from the snapshot at index {0}; replace the node")]
    SnapshotNotInLog(LogIndex),
    #[error("the configuration at index {0} does not match the log; replace the node")]
    ConfigNotInLog(LogIndex),
    #[error("no cluster configuration was found; replace the node")]
    NoConfig,
    /// A timeout is zero, or the election timeout is too short.
    #[error(
        "timeouts must be nonzero, and the election timeout at least twice the heartbeat interval"
    )]
    Timing,
}

impl Start {
    /// The initial state for single mode. There are no followers, so only the log's last entry
    /// matters.
    #[must_use]
    pub fn single(
        node_id: NodeId,
        hard_state: HardState,
        last_index: LogIndex,
        last_term: Term,
    ) -> Self {
        let base = EntryId {
            term: last_term,
            index: last_index,
        };
        let config = match Config::new(&[node_id], &[]) {
            Ok(config) => config,
            Err(error) => unreachable!("{error}"),
        };
        Self {
            node_id,
            hard_state,
            uncertain_term: None,
            known_commit: LogIndex(0),
            ceiling: LogIndex(0),
            exclusion: None,
            base,
            extents: Vec::new(),
            snapshot: None,
            // The membership entries start at index 0, so this configuration applies to the entire
            // log.
            configs: vec![ConfigEntry {
                index: LogIndex(0),
                config,
            }],
            timing: Timing::default(),
            seed: 0,
        }
    }
}

impl Timing {
    pub(super) fn check(&self) -> Result<(), StartError> {
        let valid = self.heartbeat_ms > 0
            && self.disk_hung_ms > 0
            && self.election_ms / 2 >= self.heartbeat_ms;
        valid.then_some(()).ok_or(StartError::Timing)
    }
}

/// Checks that `list` matches the configuration entries in the log.
pub(super) fn check_configs(
    list: Vec<ConfigEntry>,
    extents: &[Extent],
    base: LogIndex,
    covered: LogIndex,
) -> Result<Configs, StartError> {
    let first = list.first().map(|entry| entry.index);
    if let Some(first) = first
        && first > base.max(covered)
    {
        return Err(StartError::ConfigNotInLog(first));
    }
    let is_config = |index: LogIndex| {
        let at = extents.binary_search_by_key(&index, |extent| extent.last_index);
        at.is_ok_and(|pos| extents[pos].kind == ExtentKind::Config)
    };
    if let Some(stray) = list.iter().find(|c| c.index > base && !is_config(c.index)) {
        return Err(StartError::ConfigNotInLog(stray.index));
    }
    for extent in extents.iter().filter(|e| e.kind == ExtentKind::Config) {
        if !list.iter().any(|entry| entry.index == extent.last_index) {
            return Err(StartError::ConfigNotInLog(extent.last_index));
        }
    }
    Configs::new(list).ok_or(StartError::NoConfig)
}
