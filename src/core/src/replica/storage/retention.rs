//! Decides how much of the log a leader keeps for its peers after a snapshot.

use ticketing_raftlog::raft::Needed;
use ticketing_raftlog::{Log, LogIndex};

use crate::limits::{LOG_KEPT_FOR_PEERS, SNAPSHOT_SEGMENT_FILES};

/// Snapshot thresholds. Reaching either one triggers a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotPolicy {
    /// Log bytes since the last snapshot.
    pub log_bytes: u64,
    /// Log entries since the last snapshot.
    pub log_entries: u64,
    /// The most log bytes to keep for a peer that is catching up from a snapshot.
    pub catch_up_bytes: u64,
}

/// The most log bytes to keep for a peer. The bounds keep a stuck peer from filling this node's disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retention {
    /// For a peer that lags. Beyond this, it is cheaper to send a snapshot.
    pub(super) lagging_bytes: u64,
    /// For a peer that already needed a snapshot, and would gain nothing from another.
    pub(super) catch_up_bytes: u64,
    /// How an operator can raise `catch_up_bytes`.
    pub(super) remedy: &'static str,
}

impl Retention {
    /// The bounds after a snapshot of `snapshot_bytes`. If segments must be freed, keeps only as many
    /// bytes as the newest segment holds.
    pub(super) fn new(
        policy: &SnapshotPolicy,
        snapshot_bytes: u64,
        log: &Log,
        is_disk_full: bool,
    ) -> Self {
        let remedy = if is_disk_full {
            "this node's disk is full; free some space"
        } else if log.segment_files() >= SNAPSHOT_SEGMENT_FILES {
            "the log has too many files; lower log.snapshot_log_bytes"
        } else {
            let lagging_bytes = policy.log_bytes.max(snapshot_bytes) * LOG_KEPT_FOR_PEERS;
            return Self {
                lagging_bytes,
                catch_up_bytes: lagging_bytes.max(policy.catch_up_bytes),
                remedy: "raise log.catch_up_bytes, or give the peer a faster link or disk",
            };
        };
        let newest = log.segments().last();
        let bytes = newest.map_or(0, |segment| u64::from(segment.written_bytes()));
        Self {
            lagging_bytes: bytes,
            catch_up_bytes: bytes,
            remedy,
        }
    }

    /// The index up to which the log can be compacted after a snapshot at `index`. Damaged segments
    /// are not kept for peers.
    pub(crate) fn compaction_index(
        self,
        log: &Log,
        index: LogIndex,
        needed: impl Iterator<Item = Needed>,
    ) -> LogIndex {
        let mut up_to = index;
        for Needed {
            peer,
            from,
            is_catching_up,
        } in needed.filter(|needed| needed.from <= index)
        {
            let has = from.previous();
            let needed_bytes = log.bytes_after(has);
            let limit_bytes = match is_catching_up {
                true => self.catch_up_bytes,
                false => self.lagging_bytes,
            };
            if needed_bytes <= limit_bytes {
                up_to = up_to.min(has.max(log.repair_index().unwrap_or(has)));
            } else if is_catching_up {
                tracing::warn!(
                    %peer,
                    needed_bytes,
                    limit_bytes,
                    "cannot keep the log that a peer needs after its snapshot, so it must start \
                     over and may never catch up: {}",
                    self.remedy
                );
            }
        }
        up_to
    }
}
