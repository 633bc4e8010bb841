//! Tests of the Raft core, alone and on an in-memory network.

mod backoff;
mod basics;
mod bounds;
mod invalid_messages;
mod network;
mod random;
mod round_trips;
mod scenarios;
mod single;
mod slow_disk;
mod snapshot_transfer;
mod snapshots;
mod steps;

use crate::bug::{self, Bug};

/// The injected bugs that break Raft's safety without any loss of state.
const SAFETY_BUGS: [Bug; 7] = [
    bug::VotesTwice,
    bug::RepliesBeforePersisting,
    bug::LeaderCountsUnpersisted,
    bug::NoNoop,
    bug::JointCountsOneMajority,
    bug::LearnersVote,
    bug::CommitsEarlierTermByCounting,
];
