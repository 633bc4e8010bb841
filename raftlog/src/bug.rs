//! The injected bugs of Raft and the log, which prove that the simulator's checkers can fail (`make sim-mutants`).
//!
//! Production code marks the place where a bug would be with `bug::Name.injected()`.

/// Defines the enum `Bug` with these variants, and imports them. They can be injected only in the calling
/// crate's unit tests, or with its `bugs` feature.
#[macro_export]
macro_rules! injected_bugs {
    ($($(#[$doc:meta])+ $bug:ident,)+) => {
        pub use Bug::*;

        /// The simulator does not compile unless it has a mutant for each variant.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Bug {
            $($(#[$doc])+ $bug,)+
        }

        thread_local! {
            static INJECTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
        }

        impl Bug {
            /// Makes this the crate's only bug on the current thread. Panics without the `bugs` feature.
            pub fn inject(self) {
                INJECTED.set(Some(self));
                assert!(self.injected(), "this build cannot inject bugs");
            }

            /// The constant `false` without the `bugs` feature.
            #[inline(always)]
            #[must_use]
            pub fn injected(self) -> bool {
                cfg!(any(test, feature = "bugs")) && INJECTED.get() == Some(self)
            }
        }
    };
}

injected_bugs! {
    /// A node votes for several candidates in one term (Raft paper, section 5.2).
    VotesTwice,
    /// A node votes and acknowledges before persisting (figure 2).
    RepliesBeforePersisting,
    /// A leader counts itself toward the commit quorum before it has persisted the entry.
    LeaderCountsUnpersisted,
    /// A new leader appends no no-op (section 8).
    NoNoop,
    /// Joint consensus needs only a majority of the new voters (section 6).
    JointCountsOneMajority,
    /// Learners count toward election and commit quorums.
    LearnersVote,
    /// A leader commits entries from an earlier term by counting replicas (section 5.4.2).
    CommitsEarlierTermByCounting,
    /// A peer is admitted while another process with its node ID is connected.
    AdmitsDuplicateProcess,
    /// A peer is admitted although its start counter shows that it runs on an old backup.
    AdmitsStaleDataDir,
    /// A restored backup is admitted once restarts have raised its start counter.
    CountsStartsOnly,
    /// A majority of unused data directories can elect the first leader.
    MajorityBootstraps,
    /// Elections neither wait for slow disks nor back off.
    FixedTimeouts,
    /// A leader steps down for a slow write although its peers' disks are just as slow.
    YieldsToSlowPeers,
    /// Recovery mistakes corrupt synced data for an interrupted write and discards it.
    TrimsBelowMark,
    /// The vote of a node that has trimmed its log counts like any other.
    VouchesForTornTail,
    /// A leader counts a returning voter while its state file still excludes that voter.
    CountsExcludedVoters,
    /// A second restart makes a node forget that it has trimmed its log.
    ForgetsTornTail,
    /// Recovery takes a batch that reads back as zeros for the end of the log.
    IgnoresEndMarker,
    /// A sync reports success without making data durable.
    SyncsNothing,
    /// A truncation is not recorded in the log.
    TruncatesWithoutRecord,
    /// Recovery accepts stale batches in a recycled segment.
    AcceptsStaleBytes,
    /// No segment is recycled while an older one is being read.
    ReadStopsRecycling,
    /// One failed term raises the election timeout to its maximum.
    BackoffJumps,
    /// A raised election timeout never returns to its setting.
    BackoffStays,
    /// Entries are read from the disk without checking their checksum, so damage spreads to peers.
    ReadsUnverified,
}
