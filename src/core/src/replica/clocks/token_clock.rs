//! Raises the fencing tokens to the wall clock at the start of a term, and warns while the clock
//! could not keep them rising after a rollback.

use ticketing_raftlog::LogIndex;

use crate::bug;
use crate::fencing::{Noop, PLAUSIBLE_UNIX_MS, TOKENS_PER_SECOND, token_at};
use crate::replica::Now;

/// How far fencing tokens may be ahead of the leader's clock without a warning. It allows for the
/// skew between the clocks of successive leaders.
const TOKENS_AHEAD_MS_MAX: u64 = 1_000;
/// The interval between warnings while fencing tokens are ahead of the clock.
const TOKENS_AHEAD_REMINDER_MS: u64 = 600_000;

#[derive(Debug)]
pub(crate) struct TokenClock {
    // The offset in the state file. It outlasts a log that was lost under memory durability.
    stored_offset: u64,
    // The log index to which recovery last skipped ahead, or 0.
    skipped_to: LogIndex,
    // The last token of the single node on whose data this cluster was founded, or 0.
    inherited_token: u64,
    warned_ms: Option<u64>,
    is_suspended: bool,
}

impl TokenClock {
    pub(crate) fn new(stored_offset: u64, skipped_to: LogIndex, inherited_token: u64) -> Self {
        Self {
            stored_offset,
            skipped_to,
            inherited_token,
            warned_ms: None,
            is_suspended: false,
        }
    }

    /// The no-op at `index` that starts this node's term as leader.
    pub(crate) fn noop(&self, index: LogIndex, previous_offset: u64, now: Now) -> Noop {
        let ignores_clock = bug::TokensIgnoreClock.injected() && previous_offset > 0;
        let unix_ms = if ignores_clock { 0 } else { now.unix_ms };
        let mut noop = Noop::new(index, previous_offset, unix_ms);
        noop.offset = noop.offset.max(self.stored_offset);
        noop
    }

    /// Whether the clock failed the last checks, so that a rollback could make tokens go backwards.
    pub(crate) fn is_suspended(&self) -> bool {
        self.is_suspended
    }

    /// Compares a ready leader's latest `token` with the clock.
    pub(crate) fn check(&mut self, token: u64, now: Now) {
        let clock = token_at(now.unix_ms).filter(|_| PLAUSIBLE_UNIX_MS.contains(&now.unix_ms));
        let ahead_ms = clock.map(|clock| token.saturating_sub(clock) * 1_000 / TOKENS_PER_SECOND);
        if ahead_ms == Some(0) && std::mem::take(&mut self.is_suspended) {
            tracing::info!("the clock is ahead of the fencing tokens again");
        }
        let is_reminder_due = |at_ms| now.ms() >= at_ms + TOKENS_AHEAD_REMINDER_MS;
        if ahead_ms.is_some_and(|ahead_ms| ahead_ms <= TOKENS_AHEAD_MS_MAX)
            || self.is_suspended && !self.warned_ms.is_none_or(is_reminder_due)
        {
            return;
        }
        (self.warned_ms, self.is_suspended) = (Some(now.ms()), true);
        match ahead_ms {
            Some(ahead_ms) => tracing::warn!(
                ahead_ms,
                "fencing tokens are ahead of the clock, so restoring or losing the data \
                 directories would make them go backwards; {}",
                self.cause(clock.unwrap_or_default())
            ),
            None => tracing::warn!(
                unix_ms = now.unix_ms,
                "the clock is not between 2025 and 2099, so restoring or losing the data \
                 directories would make fencing tokens go backwards; set the clock"
            ),
        }
    }

    /// Why the tokens are ahead of `clock`, the token for the current time.
    fn cause(&self, clock: u64) -> &'static str {
        // The clock has passed the offset, and has only skipped indexes left to pass.
        if (self.stored_offset..self.stored_offset + self.skipped_to.0).contains(&clock) {
            "recovery skipped them ahead, because a crash lost the log or its last write; this ends by \
             itself after ahead_ms"
        } else if clock < self.inherited_token {
            "they continue those of the single node, which were already ahead of this clock; unless that \
             node had lost its log in a crash, check the clock of every node"
        } else {
            "check the clock of every node, and whether the load exceeds 524,288 pairs/s"
        }
    }
}

#[test]
fn is_suspended_while_the_log_outruns_the_clock() {
    const START_MS: u64 = 1_800_000_000_000;
    let mut clock = TokenClock::new(0, LogIndex(0), 0);
    let mut is_suspended = |seconds: u64, pairs: u64| {
        let now = Now {
            boot: ticketing_raftlog::BootTime { clock_id: 1, ms: 0 },
            us: seconds * 1_000_000,
            unix_ms: START_MS + seconds * 1_000,
        };
        clock.check(token_at(START_MS).unwrap_or(0) + 2 * pairs, now);
        clock.is_suspended()
    };
    assert!(!is_suspended(10, 10 * 524_288));
    assert!(is_suspended(20, 20 * 600_000));
    assert!(!is_suspended(23, 20 * 600_000));
}

#[test]
fn a_skip_explains_only_its_own_lead() {
    let first_word = |clock: &TokenClock, token| clock.cause(token).split(' ').next();
    let clock = TokenClock::new(1_000, LogIndex(500), 0);
    let causes = [999, 1_000, 1_499, 1_500].map(|token| first_word(&clock, token));
    assert_eq!(causes, ["check", "recovery", "recovery", "check"].map(Some));
    let clock = TokenClock::new(0, LogIndex(0), 1_000);
    let causes = [999, 1_000].map(|token| first_word(&clock, token));
    assert_eq!(causes, ["they", "check"].map(Some));
}
