//! Admin commands for the replica, and their results.

use std::fmt;
use std::sync::mpsc::SyncSender;

use serde::{Deserialize, Serialize};
use ticketing_raftlog::NodeId;

use crate::address::Address;

/// A membership or leadership command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminCommand {
    /// Add a non-voting member.
    AddLearner {
        /// The new learner.
        node: NodeId,
        /// The learner's peer address.
        address: Address,
    },
    /// Remove a non-voting member.
    RemoveLearner(NodeId),
    /// Replace a voter with a learner.
    Replace {
        /// The slot of the voter to replace.
        slot: u8,
        /// The learner to promote.
        new: NodeId,
    },
    /// Transfer leadership to the given slot, or to the most suitable voter if `None`.
    Transfer(Option<u8>),
    /// Give up leadership and decline transfers until restarted.
    Drain,
}

/// The result of an admin command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "result")]
pub enum AdminResult {
    /// The command has started or finished. Poll the status to see it complete.
    Accepted,
    /// A temporary failure; retry shortly.
    Later {
        /// The reason, for the operator.
        message: String,
    },
    /// This node is not the leader.
    NotLeader {
        /// The leader's slot, if known.
        leader_slot: Option<u8>,
    },
    /// A permanent failure.
    Refused {
        /// The reason and the remedy, for the operator.
        message: String,
    },
}

impl fmt::Display for AdminResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Accepted => "accepted",
            Self::NotLeader { .. } => "not the leader",
            Self::Later { message } | Self::Refused { message } => message,
        })
    }
}

/// An admin command with its reply channel.
#[derive(Debug)]
pub struct AdminRequest {
    /// The command to run.
    pub command: AdminCommand,
    /// Receives the result. Its capacity is 1, so sending never blocks.
    pub reply: SyncSender<AdminResult>,
}

impl AdminRequest {
    /// Sends the result, ignoring a caller that has stopped waiting.
    pub fn done(&self, done: AdminResult) {
        let _ = self.reply.try_send(done);
    }
}
