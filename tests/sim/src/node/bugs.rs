//! Injected bugs for the simulated node.

/// A bug that can be injected into the replica, the shards or peer admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeBug {
    /// A leader handles requests before every shard has applied the no-op of its term.
    ServesBeforeApplied,
    /// An acquire is refused as soon as its entry is truncated, although it may still commit.
    MovedAtTruncation,
    /// An acquire is assumed granted because a snapshot covers its index.
    AcquiredFromSnapshot,
    /// An Expire removes the current grant regardless of its token.
    ExpireWithoutToken,
    /// A release of a token above the applied index gets `NotFound` without a ReadIndex.
    NotFoundUnapplied,
    /// A lock handoff's Release (or Expire) and Grant are proposed separately.
    SplitsHandoff,
    /// A former leader does not release grants whose clients have gone.
    OrphansForgotten,
    /// Every election restarts all leases.
    LeaseRestarted,
    /// A joining node serves clients before its promotion to voter is committed.
    JoiningNodeServesEarly,
    /// A replaced node keeps running.
    ReplacedStays,
    /// The leader's slot is looked up on role changes, but not on configuration changes.
    LeaderLookedUpOnce,
    /// A peer is admitted while another process with its node ID is still connected.
    AdmitsDuplicateProcess,
    /// A peer is admitted with a stale start counter.
    AdmitsStaleDataDir,
}
