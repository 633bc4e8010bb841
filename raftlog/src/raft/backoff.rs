//! Adapts the timeouts to a slow cluster (paper 5.6).
//!
//! Raft makes progress only if its election timeout exceeds the time that an election takes. A
//! fixed timeout would therefore stop a cluster whose disks, links or CPUs are all slow. Instead,
//! the timeout doubles while terms keep failing, and returns to its configured value once the
//! measured delays allow it.

use super::core::Core;
use super::types::{ElectionFailure, Output};
use crate::bug;
use crate::limits::{LATENCY_WINDOW_MS, MAX_BACKOFF_DOUBLINGS, STABLE_LEADER_TIMEOUTS};
use crate::types::{LogIndex, Term};

/// A transfer may take this many times as long as the slowest recent commit.
const LATENCY_FACTOR: u64 = 3;

#[derive(Debug, Default)]
pub(super) struct Backoff {
    /// Recent terms that ended without having had a stable leader.
    failed_terms: u32,
    /// Why the current term fails if it ends now. `None` once it has had a stable leader.
    failure: Option<ElectionFailure>,
    /// The contact between this term's leader and its followers. `None` before there is a leader.
    contact: Option<Contact>,
    /// The longest time between two ticks in this term. It is long if this node was paused.
    longest_tick_gap_ms: u64,
    /// A new leader skips CheckQuorum until this time.
    first_replies_due_ms: u64,
    write_latency: Peak,
    commit_latency: Peak,
    /// The uncommitted entry whose commit latency is being measured, and since when.
    timed_entry: Option<(LogIndex, u64)>,
}

#[derive(Debug, Clone, Copy)]
struct Contact {
    term: Term,
    since_ms: u64,
    longest_silence_ms: u64,
}

/// The highest latency in the last two windows that had samples. Time alone does not lower it, so
/// an idle node remembers that its disk is slow.
#[derive(Debug, Default)]
struct Peak {
    window_ends_ms: u64,
    current_ms: u64,
    previous_ms: u64,
}

impl Backoff {
    /// Keeps the end of the current term from counting as a failure, because slowness did not cause
    /// it.
    pub(super) fn excuse_term(&mut self) {
        self.failure = None;
    }

    pub(super) fn is_active(&self) -> bool {
        factor(self.failed_terms) > 1
    }

    pub(super) fn record_tick(&mut self, gap_ms: u64) {
        self.longest_tick_gap_ms = self.longest_tick_gap_ms.max(gap_ms);
    }

    pub(super) fn record_write(&mut self, now_ms: u64, latency_ms: u64) {
        self.write_latency.record(now_ms, latency_ms);
    }

    /// Measures the commit latency of one entry at a time. The leader calls this whenever its
    /// commit index or its last index advances.
    pub(super) fn time_commits(&mut self, now_ms: u64, commit: LogIndex, last: LogIndex) {
        if let Some((_, since_ms)) = self.timed_entry.take_if(|(index, _)| *index <= commit) {
            self.commit_latency.record(now_ms, now_ms - since_ms);
        }
        if last > commit {
            self.timed_entry.get_or_insert((last, now_ms));
        }
    }
}

impl Core {
    /// The minimum election timeout in milliseconds: the configured one, or a multiple of it after
    /// failed elections.
    #[must_use]
    pub fn election_timeout_ms(&self) -> u64 {
        self.timing.election_ms * factor(self.backoff.failed_terms)
    }

    /// Called when the term increases.
    pub(super) fn term_ended(&mut self, outputs: &mut Vec<Output>) {
        let was_prompt = self.term_was_prompt();
        let backoff = &mut self.backoff;
        (backoff.contact, backoff.longest_tick_gap_ms) = (None, 0);
        let Some(failure) = backoff.failure.replace(ElectionFailure::NoWinner) else {
            return;
        };
        if was_prompt {
            return self.set_failed_terms(0, None, outputs);
        }
        let write_ms = backoff.write_latency.get();
        let cause = match write_ms >= self.timing.election_ms / 2 {
            true => ElectionFailure::SlowDisk { write_ms },
            false => failure,
        };
        let failed_terms = (backoff.failed_terms + 1).min(MAX_BACKOFF_DOUBLINGS + 1);
        self.set_failed_terms(failed_terms, Some(cause), outputs);
    }

    /// Whether the term's leader committed more than its no-op, and this node saw no delay until it
    /// fell silent. However short the term was, that leader has failed, and the cluster is not slow.
    /// Write latency is no evidence here, because it includes this node's pauses in earlier terms.
    fn term_was_prompt(&self) -> bool {
        let (backoff, configured_ms) = (&self.backoff, self.timing.election_ms);
        backoff.contact.is_some_and(|contact| {
            let before_commit = LogIndex(self.commit.0.saturating_sub(1));
            self.log.term_at(before_commit) == Some(contact.term)
                && 2 * contact.longest_silence_ms < configured_ms
                && backoff.longest_tick_gap_ms < configured_ms
        })
    }

    /// Records that a follower heard from the leader, or the leader from a majority, after
    /// `silence_ms` without a message.
    pub(super) fn record_contact(&mut self, silence_ms: u64, outputs: &mut Vec<Output>) {
        let (timeout_ms, backoff) = (self.election_timeout_ms(), &mut self.backoff);
        let new = Contact {
            term: self.hard.term,
            since_ms: self.now_ms,
            longest_silence_ms: 0,
        };
        let Some(contact) = &mut backoff.contact else {
            backoff.contact = Some(new);
            backoff.failure = backoff.failure.and(Some(ElectionFailure::LeaderLost));
            return;
        };
        contact.longest_silence_ms = contact.longest_silence_ms.max(silence_ms);
        // Judge a period only once it is long enough and no silence is in progress.
        let configured_ms = self.timing.election_ms;
        if self.now_ms - contact.since_ms < STABLE_LEADER_TIMEOUTS * configured_ms
            || silence_ms >= configured_ms
        {
            return;
        }
        let longest_silence_ms = std::mem::replace(contact, new).longest_silence_ms;
        if longest_silence_ms < timeout_ms {
            backoff.failure = None;
        }
        // Lower the timeout only as far as the observed silences leave a safe margin.
        let suffices = |terms| configured_ms * factor(terms) >= 2 * longest_silence_ms;
        if let Some(terms) = (0..backoff.failed_terms).find(|terms| suffices(*terms)) {
            self.set_failed_terms(terms, None, outputs);
        }
    }

    /// Called when this node wins an election that it started `elapsed_ms` ago.
    pub(super) fn election_won(&mut self, elapsed_ms: u64, outputs: &mut Vec<Output>) {
        // The first heartbeat replies can take as long as the votes did.
        let allowed_ms = (2 * elapsed_ms).min(self.timing.election_ms << MAX_BACKOFF_DOUBLINGS);
        let is_single = self.current_config().is_single();
        let backoff = &mut self.backoff;
        backoff.first_replies_due_ms = self.now_ms.saturating_add(allowed_ms);
        (backoff.commit_latency, backoff.timed_entry) = (Peak::default(), None);
        if elapsed_ms >= self.timing.election_ms && !is_single {
            let write_ms = backoff.write_latency.get();
            outputs.push(Output::SlowElection {
                elapsed_ms,
                write_ms,
            });
        }
    }

    pub(super) fn awaits_first_replies(&self) -> bool {
        self.now_ms < self.backoff.first_replies_due_ms && !bug::FixedTimeouts.injected()
    }

    /// How long a leadership transfer may take. Its target must catch up and persist a vote.
    pub(super) fn transfer_timeout_ms(&self) -> u64 {
        let commit_ms = self.backoff.commit_latency.get();
        extended(self.timing.election_ms, commit_ms).max(self.election_timeout_ms())
    }

    fn set_failed_terms(
        &mut self,
        failed_terms: u32,
        cause: Option<ElectionFailure>,
        outputs: &mut Vec<Output>,
    ) {
        let failed_terms = match cause {
            Some(_) if bug::BackoffJumps.injected() => MAX_BACKOFF_DOUBLINGS + 1,
            None if bug::BackoffStays.injected() => return,
            _ => failed_terms,
        };
        let before_ms = self.election_timeout_ms();
        self.backoff.failed_terms = failed_terms;
        let timeout_ms = self.election_timeout_ms();
        if timeout_ms != before_ms {
            outputs.push(Output::ElectionTimeoutChanged { timeout_ms, cause });
        }
    }
}

impl Peak {
    fn record(&mut self, now_ms: u64, latency_ms: u64) {
        if now_ms >= self.window_ends_ms {
            self.window_ends_ms = now_ms.saturating_add(LATENCY_WINDOW_MS);
            self.previous_ms = std::mem::take(&mut self.current_ms);
        }
        self.current_ms = self.current_ms.max(latency_ms);
    }

    fn get(&self) -> u64 {
        self.current_ms.max(self.previous_ms)
    }
}

/// The multiplier of the election timeout. One failed term is free, since healthy clusters have
/// split votes too.
fn factor(failed_terms: u32) -> u64 {
    match bug::FixedTimeouts.injected() {
        true => 1,
        false => 1 << failed_terms.saturating_sub(1),
    }
}

/// A configured timeout, extended for operations that have recently taken `latency_ms`.
fn extended(configured_ms: u64, latency_ms: u64) -> u64 {
    match bug::FixedTimeouts.injected() {
        true => configured_ms,
        false => (LATENCY_FACTOR * latency_ms)
            .clamp(configured_ms, configured_ms << MAX_BACKOFF_DOUBLINGS),
    }
}
