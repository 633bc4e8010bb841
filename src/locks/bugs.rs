//! Injected bugs, which prove that the simulator's checkers can fail.

use super::table::LockTable;

/// A bug that can be injected into the lock table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableBug {
    /// The wait queue is LIFO.
    TakesTheLastFirst,
    /// A Grant is proposed for a waiter that has timed out.
    GrantsAfterTimedOut,
    /// A grant whose requester is gone is left to expire instead of being released.
    KeepsGhosts,
    /// Every second key set reserves its keys in reverse order.
    ReservesOutOfOrder,
    /// A key set is acknowledged before all of its shards have applied it.
    AnswersBeforeAllApplied,
    /// A single key of a key set can be released.
    ReleasesAPart,
}

impl LockTable {
    /// Enables `bug`, or restores correct behavior with `None`.
    pub fn make_mistake(&mut self, bug: Option<TableBug>) {
        self.bug = bug;
    }
}
