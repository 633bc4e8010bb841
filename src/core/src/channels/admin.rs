//! Admin commands for the replica, and their results.

use std::fmt;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use serde::{Deserialize, Serialize};
use ticketing_raftlog::NodeId;

use super::{Doorbell, Receiver, Sender, channel};
use crate::address::Address;
use crate::limits::ADMIN_RELAY_MESSAGES;
use crate::limits::PEER_BODY_MAX;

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
    /// Give up the entries that this node may have lost, because a voter that may have them is gone.
    AcceptDataLoss {
        /// The longest lease that clients use. The node refuses until such a lease has expired.
        longest_lease_s: u8,
    },
}

/// The result of an admin command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "result")]
pub enum AdminResult {
    /// The command has started or finished. Poll the status to see it complete.
    Accepted,
    /// A forced release by credential or prefix has committed.
    Released {
        /// The number of grants. A key set is one.
        count: u64,
        /// Whether further grants may match, so that the command must be repeated.
        more: bool,
    },
    /// Invitations to a room have committed.
    Invited {
        /// The first one's `Ticketing-Visitor`. The others follow it.
        first_visitor: u64,
        /// The secrets of the links, which no log may show.
        tokens: Vec<String>,
    },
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
            Self::Accepted | Self::Invited { .. } => "accepted",
            Self::Released { count, .. } => return write!(f, "released {count}"),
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

/// One end of the two-way channel between the admin server and the peer transport.
#[derive(Debug)]
pub struct RelayChannel {
    sender: Sender<(NodeId, Vec<u8>)>,
    receiver: Receiver<(NodeId, Vec<u8>)>,
    doorbell: Arc<Doorbell>,
}

impl RelayChannel {
    /// Creates both ends, each with the doorbell that its incoming messages ring.
    #[must_use]
    pub fn pair(first: &Arc<Doorbell>, second: &Arc<Doorbell>) -> (Self, Self) {
        let [mut one, mut other] = [first, second].map(|doorbell| {
            let (sender, receiver) = channel(ADMIN_RELAY_MESSAGES, doorbell);
            Self {
                sender,
                receiver,
                doorbell: Arc::clone(doorbell),
            }
        });
        std::mem::swap(&mut one.sender, &mut other.sender);
        (one, other)
    }

    /// Passes on a message for or from `peer`. If the channel is full or closed, or the message
    /// cannot fit in a frame, the message is dropped and its request times out.
    pub fn send(&self, peer: NodeId, message: Vec<u8>) {
        if message.len() > PEER_BODY_MAX || self.sender.try_send((peer, message)).is_err() {
            tracing::warn!(%peer, "cannot relay an admin message; dropping it");
        }
    }

    /// Returns the next message without blocking.
    #[must_use]
    pub fn try_recv(&self) -> Option<(NodeId, Vec<u8>)> {
        self.receiver.try_recv()
    }

    /// Waits for the next message. No other task may wait for this end's doorbell.
    pub async fn recv(&self) -> (NodeId, Vec<u8>) {
        loop {
            if let Some(message) = self.try_recv() {
                return message;
            }
            std::future::poll_fn(|cx| self.doorbell.poll_rung(cx)).await;
        }
    }
}
