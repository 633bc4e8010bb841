//! The bugs that can be injected into production code, to prove that the checkers can fail. Search
//! for a name to find its `bug::injected` call.

use crate::plan::Focus;

/// A bug's name, and the kind of run that exposes it.
pub type Mutant = (&'static str, Focus);

/// Every injectable bug.
pub const MUTANTS: &[Mutant] = &[
    // A node votes for several candidates in one term (Raft paper, section 5.2).
    ("VotesTwice", Focus::Partitions),
    // A node votes and acknowledges before persisting (figure 2).
    ("RepliesBeforePersisting", Focus::Any),
    // A leader counts itself toward the commit quorum before it has persisted the entry.
    ("LeaderCountsUnpersisted", Focus::Any),
    // A new leader appends no no-op (section 8).
    ("NoNoop", Focus::Any),
    // Joint consensus needs only a majority of the new voters (section 6).
    ("JointCountsOneMajority", Focus::Membership),
    // Learners count toward election and commit quorums.
    ("LearnersVote", Focus::Membership),
    // A leader commits entries from an earlier term by counting replicas (section 5.4.2).
    ("CommitsEarlierTermByCounting", Focus::Scenarios),
    // The wait queue is LIFO.
    ("LifoQueue", Focus::Any),
    // A Grant is proposed for a waiter that has timed out.
    ("GrantsAfterTimedOut", Focus::Any),
    // A grant whose requester is gone is left to expire.
    ("KeepsAbandonedGrants", Focus::Partitions),
    // Some key sets reserve their keys out of order, which can deadlock.
    ("ReservesOutOfOrder", Focus::KeySets),
    // A key set is acknowledged before all of its shards have applied the grant.
    ("RepliesBeforeAllApplied", Focus::KeySets),
    // A single key of a key set can be released.
    ("ReleasesPartOfSet", Focus::KeySets),
    // A leader serves requests before its shards have applied the earlier terms' entries.
    ("ServesBeforeApplied", Focus::Stalls),
    // An acquire counts as granted just because a snapshot covers its log index.
    ("AcquiredFromSnapshot", Focus::Partitions),
    // An acquire is refused when its entry is truncated, although another node may commit it.
    ("MovedAtTruncation", Focus::Scenarios),
    // An Expire removes the current grant regardless of its token.
    ("ExpireWithoutToken", Focus::Any),
    // A release with a token above the applied index gets NotFound without ReadIndex.
    ("NotFoundUnapplied", Focus::Scenarios),
    // The Release and the Grant of a lock handoff are proposed separately.
    ("SplitsHandoff", Focus::Any),
    // A former leader never releases the grants that it could not deliver.
    ("OrphansForgotten", Focus::Partitions),
    // Every election restarts all leases.
    ("LeaseRestarted", Focus::Maintenance),
    // A node counts a lease from when it applied the grant, so every restart renews it.
    ("RestartRenewsLeases", Focus::Maintenance),
    // A node that has rebooted does not learn the time left from its peers.
    ("IgnoresPeerAges", Focus::Failover),
    // Times from before a reboot are compared with the new boot clock, so a lease can expire early.
    ("TrustsEarlierBoot", Focus::Crashes),
    // Only a log's first leader raises the tokens to the clock, so a rollback reissues tokens.
    ("TokensIgnoreClock", Focus::Rollbacks),
    // A shard applies entries with its previous clock reading, so a lease can expire early.
    ("StaleClock", Focus::Stalls),
    // Releases in flight during a leadership transfer get Indeterminate.
    ("DrainFailsReleases", Focus::Maintenance),
    // A removed node stays connected, so it never learns of a removal whose commit it missed.
    ("KeepsRemovedPeers", Focus::Membership),
    // The server lets a delayed attempt replace a later one.
    ("IgnoresAttempts", Focus::Resumes),
    // The release of an earlier attempt's token frees the owner's current grant.
    ("ReleasesByOwner", Focus::Resumes),
    // The client accepts the grant of an attempt that it has given up.
    ("AcceptsOlderAttempt", Focus::Resumes),
    // The client accepts a grant after it has sent Cancel.
    ("AcceptsAfterCancel", Focus::Resumes),
    // The client returns an earlier attempt's grant by Cancel instead of by token.
    ("ReturnsGrantByCancel", Focus::Resumes),
    // A joining node serves clients before its promotion to voter has committed.
    ("JoiningNodeServesEarly", Focus::Membership),
    // A node keeps running after it has been replaced.
    ("ReplacedStays", Focus::Membership),
    // The slot to which clients are redirected is not refreshed after a membership change.
    ("LeaderLookedUpOnce", Focus::Membership),
    // A peer is admitted while another process with its node ID is connected.
    ("AdmitsDuplicateProcess", Focus::WrongDirs),
    // A peer is admitted although its start counter shows that it runs on an old backup.
    ("AdmitsStaleDataDir", Focus::WrongDirs),
    // A restored backup is admitted once restarts have raised its start counter.
    ("CountsStartsOnly", Focus::LostMajority),
    // A majority of unused data directories can elect the first leader.
    ("MajorityBootstraps", Focus::LostMajority),
    // A node keeps voting unless a majority refuses it.
    ("OutvotesRefusal", Focus::LostMajority),
    // A restart lifts the peers' refusals.
    ("ForgetsRefusals", Focus::LostMajority),
    // A starting node votes before its reachable peers have checked it.
    ("VotesUnchecked", Focus::LostMajority),
    // Elections neither wait for slow disks nor back off.
    ("FixedTimeouts", Focus::Slowness),
    // Recovery mistakes corrupt synced data for an interrupted write and discards it.
    ("TrimsBelowMark", Focus::Crashes),
    // A sync reports success without making data durable.
    ("SyncsNothing", Focus::Crashes),
    // A truncation is not recorded in the log.
    ("TruncatesWithoutRecord", Focus::Crashes),
    // Recovery accepts stale batches in a recycled segment.
    ("AcceptsStaleBytes", Focus::Crashes),
    // A damaged segment is left in place, so the node cannot restart.
    ("IgnoresDamage", Focus::BitRot),
    // A damaged or missing state file is left as it is, so the node cannot restart.
    ("IgnoresStateFile", Focus::BitRot),
    // A node does not report that its disk is hung.
    ("HidesHungDisk", Focus::Any),
    // Entries are read from the disk without checking their checksum, so damage spreads to peers.
    ("ReadsUnverified", Focus::BitRot),
];
