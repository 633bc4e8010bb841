//! Injected bugs, which prove that the checkers can fail.

#[cfg(feature = "bugs")]
use ticketing::locks::TableBug;
#[cfg(feature = "bugs")]
use ticketing_raftlog::raft::Bug;

use crate::host::DiskBug;
use crate::node::bugs::NodeBug;
use crate::plan::{Fault, MS, Plan, SECOND};

/// An injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// A bug in the Raft core.
    #[cfg(feature = "bugs")]
    Core(Bug),
    /// A bug in the lock table.
    #[cfg(feature = "bugs")]
    Table(TableBug),
    /// A bug in the simulator's replica, shard or peer admission code.
    Node(NodeBug),
    /// A bug in storage or recovery.
    Disk(DiskBug),
}

impl Mutant {
    /// Each injected bug, with the number of seeds within which the checkers must catch it.
    #[cfg(feature = "bugs")]
    pub const ALL: &[(Self, u64)] = &[
        (Self::Core(Bug::VotesTwice), 200),
        (Self::Core(Bug::RepliesBeforePersisting), 400),
        (Self::Core(Bug::LeaderCountsUnpersisted), 400),
        (Self::Core(Bug::NoNoop), 200),
        (Self::Core(Bug::JointCountsOneMajority), 100),
        (Self::Core(Bug::LearnersVote), 100),
        (Self::Core(Bug::CommitsEarlierTermByCounting), 50),
        (Self::Table(TableBug::LifoQueue), 50),
        (Self::Table(TableBug::GrantsAfterTimedOut), 400),
        (Self::Table(TableBug::KeepsAbandonedGrants), 200),
        (Self::Table(TableBug::ReservesOutOfOrder), 50),
        (Self::Table(TableBug::RepliesBeforeAllApplied), 100),
        (Self::Table(TableBug::ReleasesPartOfSet), 50),
        (Self::Node(NodeBug::ServesBeforeApplied), 1_000),
        (Self::Node(NodeBug::AcquiredFromSnapshot), 1_000),
        (Self::Node(NodeBug::MovedAtTruncation), 50),
        (Self::Node(NodeBug::ExpireWithoutToken), 50),
        (Self::Node(NodeBug::NotFoundUnapplied), 200),
        (Self::Node(NodeBug::SplitsHandoff), 50),
        (Self::Node(NodeBug::OrphansForgotten), 1_000),
        (Self::Node(NodeBug::LeaseRestarted), 1_000),
        (Self::Node(NodeBug::JoiningNodeServesEarly), 100),
        (Self::Node(NodeBug::ReplacedStays), 100),
        (Self::Node(NodeBug::LeaderLookedUpOnce), 100),
        (Self::Node(NodeBug::AdmitsDuplicateProcess), 50),
        (Self::Node(NodeBug::AdmitsStaleDataDir), 50),
        (Self::Disk(DiskBug::TrimsBelowMark), 400),
        (Self::Disk(DiskBug::SyncsNothing), 200),
        (Self::Disk(DiskBug::TruncatesWithoutRecord), 400),
        (Self::Disk(DiskBug::AcceptsStaleBytes), 400),
    ];

    #[cfg(feature = "bugs")]
    #[must_use]
    pub(crate) fn core_bug(self) -> Option<Bug> {
        match self {
            Self::Core(bug) => Some(bug),
            _ => None,
        }
    }

    #[cfg(feature = "bugs")]
    #[must_use]
    pub(crate) fn table_bug(self) -> Option<TableBug> {
        match self {
            Self::Table(bug) => Some(bug),
            _ => None,
        }
    }

    #[must_use]
    pub(crate) fn node_bug(self) -> Option<NodeBug> {
        match self {
            Self::Node(bug) => Some(bug),
            _ => None,
        }
    }

    #[must_use]
    pub(crate) fn disk_bug(self) -> Option<DiskBug> {
        match self {
            Self::Disk(bug) => Some(bug),
            _ => None,
        }
    }

    /// Adds the faults and workload that are likely to expose this bug.
    pub(crate) fn tune_plan(self, plan: &mut Plan) {
        let faults: &[Fault] = match self {
            Self::Disk(DiskBug::TrimsBelowMark) => &[Fault::BitFlip],
            Self::Disk(_) => &[Fault::PowerLoss, Fault::Blackout, Fault::Split],
            Self::Node(NodeBug::MovedAtTruncation) => {
                plan.nodes = 5;
                plan.scenario_interval_us = Some(SECOND);
                plan.think_us = 20 * MS;
                &[]
            }
            #[cfg(feature = "bugs")]
            Self::Table(
                TableBug::ReservesOutOfOrder
                | TableBug::RepliesBeforeAllApplied
                | TableBug::ReleasesPartOfSet,
            ) => {
                plan.sets_per_mille = 600;
                plan.keys = plan.keys.max(4);
                plan.misbehave_per_mille = plan.misbehave_per_mille.max(300);
                &[Fault::SlowChannel]
            }
            #[cfg(feature = "bugs")]
            Self::Core(Bug::CommitsEarlierTermByCounting) => {
                plan.scenario_interval_us = Some(SECOND);
                plan.think_us = 20 * MS;
                &[]
            }
            Self::Node(NodeBug::AdmitsDuplicateProcess | NodeBug::AdmitsStaleDataDir) => {
                plan.enable_wrong_dirs(500 * MS);
                &[]
            }
            Self::Node(NodeBug::ExpireWithoutToken) => {
                plan.late_expire_interval_us = Some(500 * MS);
                &[]
            }
            Self::Node(NodeBug::NotFoundUnapplied) => {
                plan.misroute_per_mille = 400;
                plan.think_us = 20 * MS;
                plan.scenario_interval_us = Some(SECOND);
                &[]
            }
            Self::Node(NodeBug::AcquiredFromSnapshot) => {
                plan.snapshot_every = 30;
                &[Fault::Split, Fault::Isolate, Fault::Heal]
            }
            Self::Node(NodeBug::ServesBeforeApplied) => {
                plan.think_us = 10 * MS;
                plan.fault_interval_us = 300 * MS;
                &[Fault::Transfer, Fault::SlowChannel]
            }
            Self::Node(NodeBug::LeaseRestarted) => {
                plan.heal_at_us = plan.heal_at_us.max(25 * SECOND);
                &[Fault::Transfer]
            }
            Self::Node(
                NodeBug::JoiningNodeServesEarly
                | NodeBug::ReplacedStays
                | NodeBug::LeaderLookedUpOnce,
            ) => {
                plan.enable_membership_changes();
                &[]
            }
            #[cfg(feature = "bugs")]
            Self::Core(Bug::JointCountsOneMajority | Bug::LearnersVote) => {
                plan.enable_membership_changes();
                &[]
            }
            _ => &[],
        };
        for fault in faults {
            if !plan.faults.contains(fault) {
                plan.faults.push(*fault);
            }
        }
    }
}
