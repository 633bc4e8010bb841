//! Keeps a single node safe when recovery drops a write that may have been acknowledged
//! (`docs/adr/0033-dropped-writes.md`).
//!
//! - The node stores a bound on its leases before it logs a longer one.
//! - After a dropped write, it grants nothing for that long, and its rooms skip [`numbers`].
//! - A room's edit takes effect only once a later write has completed, so recovery cannot drop it.

mod file;
mod numbers;

use std::ops::RangeInclusive;

pub(crate) use file::SaveLeaseBound;
pub use file::{LeaseBound, LeaseBoundFile};
use ticketing_raftlog::{LogIndex, Opened, Term};

use super::storage::submit::Submit;
use super::{Now, Replica};
use crate::bug;
use crate::disk::disk_error;
use crate::fatal::FatalError;
use crate::locks::limits::{LEASE_MS_MAX, padded_lease_ms};
use crate::metrics::health::Problem;
use crate::rooms::limits::QUEUED_REQUESTS_MAX;

/// Every lease ends within this time. So the bound can fall to the longest lease of the last such period.
const PERIOD_MS: u64 = padded_lease_ms(LEASE_MS_MAX);
/// How often the time left is stored. A reboot during the wait repeats at most this much of it.
const WAIT_SAVE_MS: u64 = 1_000;

/// The most that a dropped write can have held. Only tests lower these.
#[derive(Clone, Copy, Debug)]
pub struct DroppedWriteLimits {
    pub lease_ms: u32,
    /// Per room. It has one command in flight, so a write has at most one of them.
    pub numbers: u64,
}

impl DroppedWriteLimits {
    pub const DEFAULT: Self = Self {
        lease_ms: LEASE_MS_MAX,
        numbers: QUEUED_REQUESTS_MAX as u64,
    };
}

#[derive(Debug)]
pub(super) struct DroppedWrites {
    file: LeaseBoundFile,
    /// The bound that the file should have: the longest lease of this period and the one before.
    lease_ms: u32,
    period_lease_ms: u32,
    period_ends_ms: u64,
    /// The term and the bound of the latest write of the file, which `is_saving` says is still in progress.
    saved: (Term, u32),
    is_saving: bool,
    /// No version of the file that a crash could leave has a lower bound.
    durable_lease_ms: u32,
    wait: Option<Wait>,
    /// The entries, from one edit of a room to the latest, that wait for a later write.
    unmarked_edits: Option<RangeInclusive<LogIndex>>,
}

/// The time during which no key is granted.
#[derive(Clone, Copy, Debug)]
struct Wait {
    floor: LogIndex,
    ends_ms: u64,
    ends_boot_ms: u64,
    next_save_ms: u64,
}

impl DroppedWrites {
    /// Begins or continues the wait if the state file records a dropped write. May append to the log. Blocks.
    pub(super) fn recover(
        now: Now,
        opened: &mut Opened,
        limits: DroppedWriteLimits,
    ) -> Result<Self, FatalError> {
        let (fs, dir) = (opened.log.fs(), opened.data_dir.path());
        let file = LeaseBoundFile::at(fs, dir, opened.identity.cluster_id);
        let (state, stored) = (*opened.store.state(), file.load());
        let term = state.hard.term;
        let lease_ms = match stored {
            _ if term == Term(0) => 0,
            Some(stored) if stored.term == term => stored.lease_ms,
            _ => limits.lease_ms,
        };
        let mut this = Self {
            file,
            lease_ms,
            period_lease_ms: 0,
            period_ends_ms: now.ms() + PERIOD_MS,
            saved: (term, lease_ms),
            is_saving: false,
            durable_lease_ms: 0,
            wait: None,
            unmarked_edits: None,
        };
        if state.uncertain_term.is_none() {
            return Ok(this);
        }
        let floor = state.next_index_floor;
        let begun =
            stored.filter(|stored| stored.wait_floor == floor && !opened.recovery.dropped_write);
        let left_ms = match (begun, lease_ms.min(limits.lease_ms)) {
            (Some(begun), _) => wait_left_ms(&begun, now),
            (None, 0) => 0,
            (None, lease_ms) => padded_lease_ms(lease_ms),
        };
        this.wait = Some(Wait {
            floor,
            ends_ms: now.ms() + left_ms,
            ends_boot_ms: now.boot.ms + left_ms,
            next_save_ms: now.ms() + WAIT_SAVE_MS,
        });
        if begun.is_none() {
            if !bug::ReissuesNumbers.injected() {
                numbers::skip(opened, limits.numbers)?;
            }
            saved(this.file.save(&this.content(now)))?;
        }
        if left_ms > 0 {
            tracing::warn!(
                "granting no locks for {} s, because a crash lost or damaged the end of the log, and \
                 clients may still hold its grants; releases and waiting rooms keep working",
                left_ms.div_ceil(1_000)
            );
        }
        Ok(this)
    }

    /// When the wait ends on the process clock, or 0 without one.
    pub(super) fn grants_from_ms(&self) -> u64 {
        self.wait.map_or(0, |wait| wait.ends_ms)
    }

    /// Call for each proposal, before [`Self::covers_proposals`].
    pub(super) fn observe_lease(&mut self, lease_ms: u32) {
        if !bug::KeepsLeaseBound.injected() {
            self.period_lease_ms = self.period_lease_ms.max(lease_ms);
            self.lease_ms = self.lease_ms.max(lease_ms);
        }
    }

    /// Whether the file covers the lease of every proposal, so that they may be logged.
    pub(super) fn covers_proposals(&self) -> bool {
        self.period_lease_ms <= self.durable_lease_ms
    }

    /// Records that the appended `entries` include a room's edit.
    pub(super) fn edit_appended(&mut self, entries: RangeInclusive<LogIndex>) {
        if !bug::AppliesUnmarkedEdits.injected() {
            let first = *self.unmarked_edits.as_ref().unwrap_or(&entries).start();
            self.unmarked_edits = Some(first..=*entries.end());
        }
    }

    pub(super) fn next_deadline_ms(&self) -> Option<u64> {
        let wait = self.wait?;
        Some(wait.next_save_ms.min(wait.ends_ms))
    }

    pub(super) fn save_done(&mut self, result: std::io::Result<()>) -> Result<(), FatalError> {
        (self.is_saving, self.durable_lease_ms) = (false, self.saved.1);
        saved(result)
    }

    /// Starts writing the file if it is out of date. `term` is the term that this node leads.
    fn save(&mut self, now: Now, term: Term, actions: &mut impl Submit<SaveLeaseBound>) {
        // Forgetting a lease that the file does not cover yet would let its proposal pass.
        if now.ms() >= self.period_ends_ms && self.covers_proposals() {
            // A bound of 0 would only delay the next grant.
            if self.period_lease_ms > 0 {
                self.lease_ms = std::mem::take(&mut self.period_lease_ms);
            }
            self.period_ends_ms = now.ms() + PERIOD_MS;
        }
        let mut is_due = self.saved != (term, self.lease_ms);
        if let Some(wait) = self
            .wait
            .as_mut()
            .filter(|wait| now.ms() >= wait.next_save_ms)
        {
            (wait.next_save_ms, is_due) = (now.ms() + WAIT_SAVE_MS, true);
        }
        if is_due && !self.is_saving {
            (self.saved, self.is_saving) = ((term, self.lease_ms), true);
            self.durable_lease_ms = self.durable_lease_ms.min(self.lease_ms);
            actions.submit(SaveLeaseBound(self.file.clone(), self.content(now)));
        }
    }

    fn content(&self, now: Now) -> LeaseBound {
        let left_ms = |wait: Wait| wait.ends_boot_ms.saturating_sub(now.boot.ms) as u32;
        LeaseBound {
            term: self.saved.0,
            lease_ms: self.saved.1,
            wait_floor: self.wait.map_or(LogIndex(0), |wait| wait.floor),
            wait_left_ms: self.wait.map_or(0, left_ms),
            written: now.boot,
        }
    }
}

impl Replica {
    /// Keeps the file up to date, publishes the time left, and records the end of the wait.
    pub(super) fn maintain_dropped_writes(&mut self) {
        let Some(dropped) = &mut self.dropped_writes else {
            return;
        };
        if let Some(wait) = dropped.wait {
            let left_ms = wait.ends_ms.saturating_sub(self.now.ms());
            self.counters.grant_wait_ms.set(left_ms);
            self.counters.health.set(Problem::DroppedWrite, left_ms > 0);
            if left_ms == 0 {
                dropped.wait = None;
                self.writer.persist_tail_certain();
            }
        }
        // A leader's term is in the state file already.
        let term = self.leadership.term().unwrap_or(dropped.saved.0);
        dropped.save(self.now, term, &mut self.actions);
    }

    /// The last entry that may take effect, if a room's edit follows it. Requests the write that the edit waits for.
    pub(super) fn last_before_unmarked_edit(&mut self) -> Option<LogIndex> {
        let edits = &mut self.dropped_writes.as_mut()?.unmarked_edits;
        // On a full disk, no write follows until a snapshot has covered the edit.
        let is_full = self.space.is_full() && self.writer.needs_segment();
        edits.take_if(|edits| *edits.end() <= self.writer.marked() || is_full);
        let first = *edits.as_ref()?.start();
        self.writer.test_append();
        Some(first.previous())
    }
}

/// Only the clock of the same boot shows that time has passed. Even the uptime does not, because the disk may
/// have moved to a machine that was running before the crash.
fn wait_left_ms(stored: &LeaseBound, now: Now) -> u64 {
    let passed_ms = match stored.written.precedes(now.boot) {
        _ if bug::RestartEndsWait.injected() => u64::MAX,
        true => now.boot.ms - stored.written.ms,
        false if bug::WaitTrustsEarlierBoot.injected() => now.boot.ms,
        false => 0,
    };
    u64::from(stored.wait_left_ms).saturating_sub(passed_ms)
}

fn saved(result: std::io::Result<()>) -> Result<(), FatalError> {
    result.map_err(|error| disk_error(&error, "storing the bound on leases"))
}

#[cfg(test)]
mod tests;
