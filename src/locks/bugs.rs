//! Injected bugs, which prove that the simulator's checkers can fail.

use super::table::LockTable;

/// A bug that can be injected into the lock table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableBug {
    /// Bug: the wait queue is LIFO.
    LifoQueue,
    /// Bug: a Grant is proposed for a waiter that has timed out.
    GrantsAfterTimedOut,
    /// Bug: a grant whose requester is gone is left to expire instead of being released.
    KeepsAbandonedGrants,
    /// Bug: every other multi-key acquire reserves its keys in reverse order, which can deadlock.
    ReservesOutOfOrder,
    /// Bug: a multi-key request gets its reply before all the shards involved have applied it.
    RepliesBeforeAllApplied,
    /// Bug: a single key of a key set can be released.
    ReleasesPartOfSet,
}

impl LockTable {
    /// Enables `bug`, or restores correct behavior with `None`.
    pub fn inject_bug(&mut self, bug: Option<TableBug>) {
        self.bug = bug;
    }
}
