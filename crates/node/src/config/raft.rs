//! The `[log]` and `[raft]` sections. [`ticketing_core::limits`] explains their ranges and defaults.

use std::fmt::Display;
use std::ops::RangeInclusive;

use serde::Deserialize;
use ticketing_core::limits::{self, HEARTBEATS_PER_ELECTION_MIN};
use ticketing_raftlog::limits::BLOCK_BYTES;
use ticketing_raftlog::raft::Timing;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogConfig {
    pub segment_bytes: u32,
    /// Log bytes between snapshots.
    pub snapshot_log_bytes: u64,
    /// Log entries between snapshots.
    pub snapshot_log_entries: u64,
    /// The most log bytes kept for a peer that is catching up from a snapshot.
    pub catch_up_bytes: u64,
    /// The pause before each pass of the scrubber.
    pub scrub_interval_ms: u64,
    /// The scrubber's highest read rate.
    pub scrub_bytes_per_second: u64,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            segment_bytes: limits::SEGMENT_BYTES_DEFAULT,
            snapshot_log_bytes: limits::SNAPSHOT_LOG_BYTES_DEFAULT,
            snapshot_log_entries: limits::SNAPSHOT_LOG_ENTRIES_DEFAULT,
            catch_up_bytes: limits::CATCH_UP_BYTES_DEFAULT,
            scrub_interval_ms: limits::SCRUB_INTERVAL_MS_DEFAULT,
            scrub_bytes_per_second: limits::SCRUB_BYTES_PER_SECOND_DEFAULT,
        }
    }
}

impl LogConfig {
    pub(super) fn checked(self, problems: &mut Vec<String>) -> Self {
        let ranges = [
            out_of_range(
                "log.segment_bytes",
                self.segment_bytes,
                &limits::SEGMENT_BYTES,
            ),
            out_of_range(
                "log.snapshot_log_bytes",
                self.snapshot_log_bytes,
                &limits::SNAPSHOT_LOG_BYTES,
            ),
            out_of_range(
                "log.snapshot_log_entries",
                self.snapshot_log_entries,
                &limits::SNAPSHOT_LOG_ENTRIES,
            ),
            out_of_range(
                "log.catch_up_bytes",
                self.catch_up_bytes,
                &limits::CATCH_UP_BYTES,
            ),
            out_of_range(
                "log.scrub_interval_ms",
                self.scrub_interval_ms,
                &limits::SCRUB_INTERVAL_MS,
            ),
            out_of_range(
                "log.scrub_bytes_per_second",
                self.scrub_bytes_per_second,
                &limits::SCRUB_BYTES_PER_SECOND,
            ),
        ];
        problems.extend(ranges.into_iter().flatten());
        if !(self.segment_bytes as usize).is_multiple_of(BLOCK_BYTES) {
            problems.push(format!(
                "log.segment_bytes = {}: must be a multiple of {BLOCK_BYTES}",
                self.segment_bytes
            ));
        }
        self
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RaftConfig {
    /// The minimum election timeout (Raft paper, section 5.6).
    pub election_timeout_ms: u64,
    pub heartbeat_interval_ms: u64,
    /// How long a write may take before the leader steps down.
    pub disk_timeout_ms: u64,
}

impl Default for RaftConfig {
    fn default() -> Self {
        Self {
            election_timeout_ms: limits::ELECTION_TIMEOUT_MS_DEFAULT,
            heartbeat_interval_ms: limits::HEARTBEAT_INTERVAL_MS_DEFAULT,
            disk_timeout_ms: limits::DISK_TIMEOUT_MS_DEFAULT,
        }
    }
}

impl RaftConfig {
    /// The settings in the form that the Raft core takes.
    #[must_use]
    pub fn timing(self) -> Timing {
        Timing {
            election_ms: self.election_timeout_ms,
            heartbeat_ms: self.heartbeat_interval_ms,
            disk_hung_ms: self.disk_timeout_ms,
        }
    }

    pub(super) fn checked(self, problems: &mut Vec<String>) -> Self {
        let ranges = [
            out_of_range(
                "raft.election_timeout_ms",
                self.election_timeout_ms,
                &limits::ELECTION_TIMEOUT_MS,
            ),
            out_of_range(
                "raft.heartbeat_interval_ms",
                self.heartbeat_interval_ms,
                &limits::HEARTBEAT_INTERVAL_MS,
            ),
            out_of_range(
                "raft.disk_timeout_ms",
                self.disk_timeout_ms,
                &limits::DISK_TIMEOUT_MS,
            ),
        ];
        problems.extend(ranges.into_iter().flatten());
        if self.heartbeat_interval_ms > self.election_timeout_ms / HEARTBEATS_PER_ELECTION_MIN {
            problems.push(format!(
                "raft.election_timeout_ms = {}: must be at least {HEARTBEATS_PER_ELECTION_MIN} \
                 times raft.heartbeat_interval_ms ({}), or a late heartbeat starts an election",
                self.election_timeout_ms, self.heartbeat_interval_ms
            ));
        }
        self
    }
}

fn out_of_range<T: Display + PartialOrd>(
    name: &str,
    value: T,
    range: &RangeInclusive<T>,
) -> Option<String> {
    let (start, end) = (range.start(), range.end());
    (!range.contains(&value)).then(|| format!("{name} = {value}: must be {start} to {end}"))
}
