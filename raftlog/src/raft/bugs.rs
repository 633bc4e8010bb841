//! Bugs that can be injected into the core to prove that the tests detect them.

/// An injected bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// The leader commits entries from an earlier term by counting replicas (violates paper 5.4.2).
    CommitsEarlierTermByCounting,
    /// A node votes for several candidates in one term (violates paper 5.2).
    VotesTwice,
    /// A node votes and acknowledges before persisting (violates paper figure 2).
    RepliesBeforePersisting,
    /// A leader counts itself toward the commit quorum before it has persisted the entry.
    LeaderCountsUnpersisted,
    /// A new leader appends no no-op and serves ReadIndex anyway (violates paper section 8).
    NoNoop,
    /// Joint consensus ignores the old voters and needs only a majority of the new voters (violates
    /// Raft paper section 6).
    JointCountsOneMajority,
    /// Learners count toward election and commit quorums.
    LearnersVote,
}
