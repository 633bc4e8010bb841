//! Tracks when entries committed, so that a leader counts each lease from its grant however late it
//! applied that grant (`docs/adr/0022-leases-outlast-restarts.md`).
//!
//! The times are on the boot clock. They come from this node's commit index, from its peers, and
//! after a process restart from a file and from the log's batch headers.

mod file;

use std::io;

pub use file::CommitTimesFile;
pub(crate) use file::Save;
use ticketing_raftlog::raft::EntryId;
use ticketing_raftlog::{BootTime, NodeId, Opened, Term};

use crate::bug;
use crate::fencing::TokenOffsets;
use crate::limits::COMMIT_ALLOWANCE_MS;
use crate::locks::limits::{COMMIT_AGE_MS_MAX, COMMIT_MARKS_MAX, LEASE_STRETCH_PER_MILLE};
use crate::locks::{CommitMark, CommitTimes};
use crate::peers::wire::CommitAge;
use crate::replica::Now;
use crate::replica::storage::submit::Submit;

/// The pause between writes of the `commit-times` file.
const COMMIT_TIMES_SAVE_MS: u64 = 250;
/// How often a leader and its followers exchange commit times, which they also do on connecting and
/// after an election. This reaches a follower that was paused, and makes up for dropped frames.
const COMMIT_AGES_INTERVAL_MS: u64 = 1_000;

#[derive(Debug)]
pub(crate) struct LeaseClock {
    times: CommitTimes,
    // Bounds for the recovered entries that the file does not cover. They hold only for entries that
    // commit, because others can be replaced by later grants with the same tokens.
    uncommitted: CommitTimes,
    committed_token: u64,
    // The term whose shards have the current bounds of all earlier terms.
    backdated: Option<Term>,
    // The leader with which the bounds were last exchanged, and when.
    shared: Option<(NodeId, u64)>,
    file: CommitTimesFile,
    is_unsaved: bool,
    saved_token: u64,
    // When the next write of the file may start. `None` during a write.
    save_ms: Option<u64>,
    has_warned: bool,
}

impl LeaseClock {
    /// Recovers the times that earlier processes recorded since the machine booted. Blocks.
    pub(crate) fn recover(now: Now, opened: &Opened, offsets: &TokenOffsets) -> Self {
        let (fs, dir) = (opened.log.fs(), opened.data_dir.path());
        let file = CommitTimesFile::at(fs, dir, opened.identity.cluster_id);
        let is_usable = |written: BootTime| {
            (written.precedes(now.boot) || bug::TrustsEarlierBoot.injected())
                && !bug::RestartRenewsLeases.injected()
        };
        let last_token = offsets.token(EntryId {
            term: opened.recovery.last_term,
            index: opened.recovery.last_index,
        });
        // A copy of a running node's directory can have a file that is newer than its log.
        let times = file.load(is_usable).unwrap_or_default().up_to(last_token);
        let saved = times.marks().next_back();
        let mut uncommitted = CommitTimes::default();
        for batch in opened.log.batches().filter(|b| is_usable(b.written())) {
            if let Some(last) = batch.entries().last() {
                let (term, index) = (last.term, last.index);
                let token = offsets.token(EntryId { term, index });
                if let Some(mark) = mark_of_write(saved, token, batch.written()) {
                    uncommitted.insert(mark);
                }
            }
        }
        let result = file.initialize(now.boot, &times);
        let mut clock = Self {
            times,
            uncommitted,
            committed_token: 0,
            backdated: None,
            shared: None,
            file,
            is_unsaved: false,
            saved_token: 0,
            save_ms: None,
            has_warned: false,
        };
        clock.saved(now, result);
        clock
    }

    /// Records that the log has committed up to the entry with `token`.
    pub(crate) fn committed(&mut self, token: u64, now: Now) {
        if token > self.committed_token {
            self.committed_token = token;
            let at_ms = now.boot.ms.cast_signed();
            self.is_unsaved |= self.times.insert(CommitMark { token, at_ms });
            self.is_unsaved |= self.uncommitted.move_up_to(token, &mut self.times);
        }
    }

    /// Records that the entries after `token` were removed from the log.
    pub(crate) fn truncated_after(&mut self, token: u64) {
        self.uncommitted = self.uncommitted.up_to(token);
    }

    /// The bounds in a form that is valid on another node's clock.
    pub(crate) fn ages(&self, now: Now) -> Vec<u8> {
        let mut bytes = Vec::new();
        for CommitMark { token, at_ms } in self.times.marks() {
            let age_ms = (now.boot.ms.cast_signed() - at_ms).clamp(0, COMMIT_AGE_MS_MAX) as u64;
            // Understate the age by the allowance for drift and by both clocks' rounding, or else
            // errors could add up as the ages pass back and forth.
            let age_ms = (age_ms * 1_000 / LEASE_STRETCH_PER_MILLE).saturating_sub(2) as u32;
            CommitAge { token, age_ms }.encode(&mut bytes);
        }
        bytes
    }

    /// Adds a peer's bounds. The time that they spent in transit only makes them later.
    pub(crate) fn learn(&mut self, ages: &[CommitAge], now: Now) {
        if bug::IgnoresPeerAges.injected() || bug::RestartRenewsLeases.injected() {
            return;
        }
        for &CommitAge { token, age_ms } in ages.iter().take(COMMIT_MARKS_MAX) {
            let at_ms = now.boot.ms.cast_signed() - i64::from(age_ms);
            if self.times.insert(CommitMark { token, at_ms }) {
                (self.is_unsaved, self.backdated) = (true, None);
            }
        }
    }

    /// Whether it is time for a follower to send its bounds to `leader`, or for that leader to send
    /// its own to the followers.
    pub(crate) fn is_sharing_due(&mut self, leader: NodeId, now: Now) -> bool {
        let is_due = self.shared.is_none_or(|(known, at_ms)| {
            known != leader || now.ms() >= at_ms + COMMIT_AGES_INTERVAL_MS
        });
        if is_due {
            self.shared = Some((leader, now.ms()));
        }
        is_due
    }

    /// The bounds that the shards of the ready leader of `term` lack, on the process clock. They end
    /// at the term's no-op, because the leader applies its own grants on time.
    pub(crate) fn for_shards(
        &mut self,
        term: Term,
        noop_token: u64,
        now: Now,
    ) -> Option<CommitTimes> {
        let ahead_ms = now.ms().cast_signed() - now.boot.ms.cast_signed();
        (self.backdated.replace(term) != Some(term))
            .then(|| self.times.up_to(noop_token).shifted(ahead_ms))
    }

    pub(crate) fn next_deadline_ms(&self) -> Option<u64> {
        self.save_ms.filter(|_| self.is_unsaved)
    }

    /// Starts writing the file if it is out of date. Ignores the rate limit until the file covers
    /// `urgent_token`.
    pub(crate) fn save(&mut self, now: Now, urgent_token: u64, actions: &mut impl Submit<Save>) {
        let is_due = |at_ms| self.saved_token < urgent_token || now.ms() >= at_ms;
        if self.next_deadline_ms().is_some_and(is_due) {
            (self.is_unsaved, self.save_ms) = (false, None);
            self.saved_token = self.committed_token;
            actions.submit(self.file.save(now.boot, &self.times));
        }
    }

    pub(crate) fn saved(&mut self, now: Now, result: io::Result<()>) {
        self.save_ms = Some(now.ms() + COMMIT_TIMES_SAVE_MS);
        let has_warned = std::mem::replace(&mut self.has_warned, result.is_err());
        if let Err(error) = result
            && !has_warned
        {
            tracing::warn!(
                "cannot write {}: {error}; until that is fixed, a restart can extend leases",
                self.file.path().display()
            );
        }
    }
}

/// The bound that a batch's write time gives for its last `token`, unless the file's `saved` last mark covers it.
pub(crate) fn mark_of_write(
    saved: Option<CommitMark>,
    token: u64,
    written: BootTime,
) -> Option<CommitMark> {
    let at_ms = (written.ms + COMMIT_ALLOWANCE_MS).cast_signed();
    let at_ms = saved.map_or(at_ms, |saved| saved.at_ms.max(at_ms));
    saved
        .is_none_or(|saved| saved.token < token)
        .then_some(CommitMark { token, at_ms })
}
