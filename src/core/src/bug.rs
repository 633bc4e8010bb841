//! This crate's injected bugs, which prove that the simulator's checkers can fail (`make sim-mutants`).
//!
//! Production code marks the place where a bug would be with `bug::Name.injected()`.

ticketing_raftlog::injected_bugs! {
    // The lock table
    /// The wait queue is LIFO.
    LifoQueue,
    /// The holder rule considers only the new holder's limit.
    IgnoresHoldersLimit,
    /// An admissible acquire is granted although the key has waiters.
    PassesBlockedHead,
    /// The waiters after a blocked head stay queued when it times out or disconnects.
    StallsAfterHeadLeaves,
    /// A position watcher outlasts its waiter.
    KeepsWatchers,
    /// A release dismisses waiters although its token is not current.
    DismissesWithStaleToken,
    /// A dismissal includes waiters that are not dismissible.
    DismissesAllWaiters,
    /// A dismissal applies only to the present waiters.
    DismissalNeverLasts,
    /// A dismissal lasts twice as long as requested.
    DismissalOutlasts,
    /// A node that leads again remembers the dismissals of its earlier term.
    DismissalSurvivesTerm,
    /// A reopen leaves the dismissal in place.
    IgnoresReopen,
    /// A waiter's position omits the head of the queue.
    UndercountsPosition,
    /// Waiters get position updates although they did not request them.
    UpdatesAllPositions,
    /// A copy of a named acquire's request displaces the original by being resent.
    IgnoresSender,
    /// The Cancel of a named acquire also ends later attempts.
    CancelIgnoresAttempts,
    /// A holder that keeps resuming stays ahead of the waiters.
    RegrantsForever,
    /// A Grant is proposed for a waiter that has timed out.
    GrantsAfterTimedOut,
    /// A grant whose requester is gone is left to expire.
    KeepsAbandonedGrants,
    /// Some key sets reserve their keys out of order, which can deadlock.
    ReservesOutOfOrder,
    /// A key set is acknowledged before all of its shards have applied the grant.
    RepliesBeforeAllApplied,
    /// A single key of a key set can be released.
    ReleasesPartOfSet,
    /// An acquire counts as granted just because a snapshot covers its log index.
    AcquiredFromSnapshot,
    /// An Expire removes the current grant regardless of its token.
    ExpireWithoutToken,
    /// The Release and the Grant of a lock handoff are proposed separately.
    SplitsHandoff,
    /// Every election restarts all leases.
    LeaseRestarted,
    /// The server lets a delayed attempt replace a later one.
    IgnoresAttempts,
    /// The release of an earlier attempt's token frees the owner's current grant.
    ReleasesByOwner,

    // The shard
    /// A shard refuses acquires where it should only pause reading.
    RefusesWhileCongested,
    /// A shard forwards requests without waiting for credit.
    IgnoresWindow,
    /// A shard takes further requests while its messages for a stalled shard pile up.
    IgnoresStalledShard,
    /// A shard takes further requests while releases that wait for consensus pile up.
    IgnoresWaitingReleases,
    /// An overloaded shard replies Held to an extended acquire.
    HeldWhenOverloaded,
    /// An extended acquire of a held key gets Busy instead of Held.
    OverloadedWhenHeld,
    /// A release with a token above the applied index gets NotFound without ReadIndex.
    NotFoundUnapplied,
    /// A shard lets another one grant a key while the key's release still waits for the replica.
    GrantOvertakesRelease,
    /// A former leader never releases the grants that it could not deliver.
    OrphansForgotten,
    /// A shard applies entries with its previous clock reading, so a lease can expire early.
    StaleClock,

    // The rooms
    /// A called number stays among the present ones.
    CallsTwice,
    /// A number never becomes absent.
    CallsAbsent,
    /// An absent number expires at once.
    DropsAbsent,
    /// A new number is called although others are waiting.
    CallsNewcomersFirst,
    /// A paused or closed room calls numbers.
    CallsWhilePaused,
    /// The leader's timer calls numbers, also while no gateway is connected.
    CallsWithoutGateway,
    /// Only the numbers that poll are present after a leader change.
    OutageMakesAbsent,
    /// A new leader starts with unused rate.
    FailoverAddsRate,
    /// Unused rate accumulates for a minute.
    HoardsRate,
    /// Loading a snapshot makes the called numbers wait again.
    SnapshotForgetsCalls,
    /// The numbers of a deleted room are valid in a new room with its name.
    IgnoresRoomId,
    /// A deposed leader replies Expired for a number that its successor has issued.
    StaleLeaderExpiresNumber,
    /// The log does not say that a number has become absent, so a new leader calls it.
    ForgetsAbsences,
    /// The log does not say that an absent number has returned, so a new leader skips it.
    ForgetsReturns,
    /// A network gets any share of the numbers.
    IgnoresNetworkShare,
    /// An exempt network gets only its share of the numbers.
    IgnoresExemption,
    /// A full room keeps its absent numbers, and refuses newcomers.
    EvictsNothing,
    /// A full room gives up numbers that have polled before those that never have.
    EvictsPolledFirst,
    /// A full room gives up a number whose return is not in the log yet.
    EvictsReturned,
    /// After all sessions have been ended, a called number gets a new pass.
    KeepsEndedSessions,
    /// Sessions outlast the opening.
    OpeningKeepsSessions,
    /// A leader whose wall clock is behind schedules an open room again.
    ClockUndoesOpening,
    /// A single failed health check suspends the calls.
    SuspendsAtFirstFailure,
    /// A leader without any result of the health check resumes the calls.
    FailoverEndsSuspension,
    /// Unused rate accumulates during a suspension.
    SuspensionStoresCalls,
    /// A quiet room gives a network any amount of numbers.
    QuietRoomIgnoresBurst,
    /// The shop's reopen undoes the operator's close.
    ShopReopensAnyClose,
    /// The numbers of a draw are called in arrival order.
    IgnoresDraw,
    /// A new leader calls the numbers of a draw in arrival order.
    FailoverForgetsDraw,
    /// The update that opens a room calls numbers before they have their places.
    CallsBeforeDraw,
    /// A drawn number that returns from an absence does not get its place back.
    ReturnLosesPlace,
    /// The draw leaves out the last number before the opening.
    DrawOmitsLastNumber,
    /// Repeating the draw's command replaces its seed.
    ReplacesSeed,
    /// Gateways get the seed before the opening.
    RevealsSeedEarly,
    /// Loading a snapshot loses the draw.
    SnapshotForgetsDraw,

    // The peers
    /// A removed node stays connected, so it never learns of a removal whose commit it missed.
    KeepsRemovedPeers,
    /// A node keeps voting unless a majority refuses it.
    OutvotesRefusal,
    /// A restart lifts the peers' refusals.
    ForgetsRefusals,
    /// A starting node votes before its reachable peers have checked it.
    VotesUnchecked,

    // The replica
    /// A leader serves requests before its shards have applied the earlier terms' entries.
    ServesBeforeApplied,
    /// An acquire is refused when its entry is truncated, although another node may commit it.
    MovedAtTruncation,
    /// A node counts a lease from when it applied the grant, so every restart renews it.
    RestartRenewsLeases,
    /// A node that has rebooted does not learn the time left from its peers.
    IgnoresPeerAges,
    /// Times from before a reboot are compared with the new boot clock, so a lease can expire early.
    TrustsEarlierBoot,
    /// Only a log's first leader raises the tokens to the clock, so a rollback reissues tokens.
    TokensIgnoreClock,
    /// Releases in flight during a leadership transfer get Indeterminate.
    DrainFailsReleases,
    /// A joining node serves clients before its promotion to voter has committed.
    JoiningNodeServesEarly,
    /// A node keeps running after it has been replaced.
    ReplacedStays,
    /// A snapshot omits the former members, so a node that installs it can add them again.
    SnapshotForgetsRemoved,
    /// The slot to which clients are redirected is not refreshed after a membership change.
    LeaderLookedUpOnce,
    /// A damaged segment is left in place, so the node cannot restart.
    IgnoresDamage,
    /// A damaged or missing state file is left as it is, so the node cannot restart.
    IgnoresStateFile,
    /// A node does not report that its disk is hung.
    HidesHungDisk,
    /// Of the disk operations, only appends and checks of the directory have a deadline.
    TimesOnlyAppends,
    /// A leader does not transfer leadership while a disk operation hangs.
    HungLeaderStays,
    /// A leader with a hung disk transfers leadership although the election would need its vote.
    YieldsWithoutMajority,
    /// A leader transfers leadership because of its state file, although it can still commit.
    YieldsWithoutStateFile,
    /// A leader assumes that its peers reach each other.
    AssumesPeersLinked,
    /// A leader gives way although its peers' disks have been just as slow.
    IgnoresPeerDisks,
    /// A leader that cannot commit stays because of an unrelated operation that hangs on a peer.
    ComparesEveryDiskOp,
    /// A leader that cannot commit stays if its successor would need its vote.
    NeverCountsOwnVote,
    /// A follower does not time its state file when the leader's disk hangs.
    SkipsTestVote,
    /// Any hung disk operation makes a node unready.
    UnreadyWhileDiskHangs,
    /// A node stays ready although its hung disk keeps it from applying entries.
    ReadyWhileLogStalls,
    /// A leader that cannot commit does not step down.
    StuckLeaderStays,
    /// The consensus thread itself reads the entries that are no longer in memory.
    ReadsOnExecutor,
    /// The consensus thread itself closes the files that it drops.
    ClosesOnExecutor,
    /// A slow close or unlink counts as a hung disk as early as any other call.
    BlamesSlowCleanup,

    // A single node's dropped writes
    /// Keys are granted although a dropped write may hold their leases.
    GrantsDuringWait,
    /// A restart ends the wait, because the log is intact by then.
    RestartEndsWait,
    /// The boot clock of another boot shortens the wait.
    WaitTrustsEarlierBoot,
    /// The stored bound on leases is never raised.
    KeepsLeaseBound,
    /// Rooms do not skip the numbers that a dropped write may have issued.
    ReissuesNumbers,
    /// A room's edit takes effect before a later write shows that it was synced.
    AppliesUnmarkedEdits,
}
