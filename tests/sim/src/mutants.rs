//! The kind of run that exposes each injected bug.

use ticketing_client::sans_io::bug::Bug as ClientBug;
use ticketing_core::bug::Bug as CoreBug;
use ticketing_raftlog::bug::Bug as RaftlogBug;

use crate::plan::Focus;

/// A bug that the checkers must catch.
pub struct Mutant {
    pub name: &'static str,
    pub focus: Focus,
    /// Enables the bug on the calling thread.
    pub inject: fn(),
}

macro_rules! mutants {
    ($($bugs:ident { $($bug:ident => $focus:ident,)* })*) => {
        /// Every injectable bug.
        pub const MUTANTS: &[Mutant] = &[$($(Mutant {
            name: stringify!($bug),
            focus: Focus::$focus,
            inject: || $bugs::$bug.inject(),
        },)*)*];

        // A bug without a mutant makes this match non-exhaustive.
        $(const _: fn($bugs) = |bug| match bug { $($bugs::$bug)|* => {} };)*
    };
}

mutants! {
    RaftlogBug {
        VotesTwice => Partitions,
        RepliesBeforePersisting => Any,
        LeaderCountsUnpersisted => Any,
        NoNoop => Any,
        JointCountsOneMajority => Membership,
        LearnersVote => Membership,
        CommitsEarlierTermByCounting => Scenarios,
        AdmitsDuplicateProcess => WrongDirs,
        AdmitsStaleDataDir => WrongDirs,
        CountsStartsOnly => LostMajority,
        MajorityBootstraps => LostMajority,
        FixedTimeouts => Slowness,
        YieldsToSlowPeers => Slowness,
        TrimsBelowMark => Crashes,
        VouchesForTornTail => DamagedTails,
        CountsExcludedVoters => Partitions,
        ForgetsTornTail => DamagedTails,
        IgnoresEndMarker => DamagedTails,
        SyncsNothing => Crashes,
        TruncatesWithoutRecord => Crashes,
        AcceptsStaleBytes => Crashes,
        ReadStopsRecycling => StuckLeader,
        BackoffJumps => Slowness,
        BackoffStays => Slowness,
        ReadsUnverified => BitRot,
    }
    CoreBug {
        LifoQueue => Any,
        IgnoresHoldersLimit => Sharing,
        PassesBlockedHead => Sharing,
        StallsAfterHeadLeaves => Sharing,
        KeepsWatchers => Floods,
        DismissesWithStaleToken => Sharing,
        DismissesAllWaiters => Sharing,
        DismissalNeverLasts => Sharing,
        DismissalOutlasts => Sharing,
        DismissalSurvivesTerm => NamedAcquires,
        IgnoresReopen => Sharing,
        UndercountsPosition => Sharing,
        UpdatesAllPositions => Sharing,
        IgnoresSender => NamedAcquires,
        CancelIgnoresAttempts => NamedAcquires,
        RegrantsForever => NamedAcquires,
        GrantsAfterTimedOut => Any,
        KeepsAbandonedGrants => Partitions,
        ReservesOutOfOrder => KeySets,
        RepliesBeforeAllApplied => KeySets,
        ReleasesPartOfSet => KeySets,
        AcquiredFromSnapshot => Partitions,
        ExpireWithoutToken => Any,
        SplitsHandoff => Any,
        LeaseRestarted => Maintenance,
        IgnoresAttempts => Resumes,
        ReleasesByOwner => Resumes,
        RefusesWhileCongested => Any,
        IgnoresWindow => Floods,
        IgnoresStalledShard => Floods,
        IgnoresWaitingReleases => Floods,
        HeldWhenOverloaded => Any,
        OverloadedWhenHeld => Any,
        NotFoundUnapplied => Scenarios,
        GrantOvertakesRelease => KeySets,
        OrphansForgotten => Partitions,
        StaleClock => Stalls,
        CallsTwice => Rooms,
        CallsAbsent => Rooms,
        DropsAbsent => Rooms,
        CallsNewcomersFirst => Rooms,
        CallsWhilePaused => Rooms,
        CallsWithoutGateway => Rooms,
        OutageMakesAbsent => Rooms,
        FailoverAddsRate => Rooms,
        HoardsRate => Rooms,
        SnapshotForgetsCalls => Rooms,
        IgnoresRoomId => Rooms,
        StaleLeaderExpiresNumber => Rooms,
        ForgetsAbsences => Rooms,
        ForgetsReturns => Rooms,
        IgnoresNetworkShare => Rooms,
        IgnoresExemption => Rooms,
        EvictsNothing => Rooms,
        EvictsPolledFirst => Rooms,
        EvictsReturned => Rooms,
        KeepsEndedSessions => Rooms,
        OpeningKeepsSessions => Rooms,
        ClockUndoesOpening => Rooms,
        SuspendsAtFirstFailure => Rooms,
        FailoverEndsSuspension => Rooms,
        SuspensionStoresCalls => Rooms,
        KeepsRemovedPeers => Membership,
        OutvotesRefusal => LostMajority,
        ForgetsRefusals => LostMajority,
        VotesUnchecked => LostMajority,
        ServesBeforeApplied => Stalls,
        MovedAtTruncation => Scenarios,
        RestartRenewsLeases => Maintenance,
        IgnoresPeerAges => Failover,
        TrustsEarlierBoot => Crashes,
        TokensIgnoreClock => Rollbacks,
        DrainFailsReleases => Maintenance,
        JoiningNodeServesEarly => Membership,
        ReplacedStays => Membership,
        SnapshotForgetsRemoved => Membership,
        LeaderLookedUpOnce => Membership,
        IgnoresDamage => BitRot,
        IgnoresStateFile => BitRot,
        HidesHungDisk => Any,
        TimesOnlyAppends => StuckLeader,
        HungLeaderStays => StuckLeader,
        YieldsWithoutMajority => SlowDisks,
        YieldsWithoutStateFile => SlowDisks,
        AssumesPeersLinked => SlowDisks,
        IgnoresPeerDisks => SlowDisks,
        ComparesEveryDiskOp => StuckLeader,
        NeverCountsOwnVote => StuckLeader,
        SkipsTestVote => SlowDisks,
        UnreadyWhileDiskHangs => SlowDisks,
        ReadyWhileLogStalls => SlowDisks,
        StuckLeaderStays => StuckLeader,
        ReadsOnExecutor => Crashes,
    }
    ClientBug {
        AcceptsOlderAttempt => Resumes,
        AcceptsAfterCancel => Resumes,
        ReturnsGrantByCancel => Resumes,
    }
}
