//! Injected bugs for the simulated node.

/// A bug that can be injected into the replica, the shards or peer admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeBug {
    /// A leader handles requests before every shard has applied the no-op of its term.
    ServesBeforeApplied,
    /// Bug: an acquire is refused as soon as this node truncates its log entry, although another
    /// node may still commit the entry.
    MovedAtTruncation,
    /// Bug: an acquire is reported as granted just because a snapshot covers its log index,
    /// although a different entry may have committed there.
    AcquiredFromSnapshot,
    /// An Expire removes the current grant regardless of its token.
    ExpireWithoutToken,
    /// Bug: a release with a token above the applied index gets `NotFound` without first confirming
    /// leadership through ReadIndex.
    NotFoundUnapplied,
    /// A lock handoff's Release (or Expire) and Grant are proposed separately.
    SplitsHandoff,
    /// Bug: after stepping down, a node never releases the grants that it could not deliver.
    OrphansForgotten,
    /// Every election restarts all leases.
    LeaseRestarted,
    /// A joining node serves clients before its promotion to voter is committed.
    JoiningNodeServesEarly,
    /// Bug: a node keeps running after it has been replaced.
    ReplacedStays,
    /// Bug: the address that clients are redirected to is not refreshed after a membership change.
    LeaderLookedUpOnce,
    /// A peer is admitted while another process with its node ID is still connected.
    AdmitsDuplicateProcess,
    /// A peer is accepted although its restart count shows that it uses an old copy of its data.
    AdmitsStaleDataDir,
}
