//! This node's own membership: when it may serve clients, and when it must leave for good.

use std::fmt::Display;
use std::path::PathBuf;

use ticketing_raftlog::NodeId;
use ticketing_raftlog::admission::{Outcome, Reason};
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::raft::{Config, Core};

use crate::bug;
use crate::channels::flags::NodeFlags;
use crate::fatal::{Fatal, FatalError};
use crate::peers::Peers;

/// Delay before a replaced leader exits, so that its last messages reach its successor.
const REMOVED_LEADER_EXIT_DELAY_MS: u64 = 50;

#[derive(Debug)]
pub(super) struct Membership {
    node_id: NodeId,
    fs: Fs,
    data_dir: PathBuf,
    committed: Config,
    state: State,
    fit_to_lead_after_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The client port is closed.
    Joining,
    Serving {
        since_ms: u64,
    },
    /// This node was removed while it is the leader, and transfers leadership first.
    Removed,
    /// The removed leader has stepped down. Its last messages are on their way to its successor.
    Exiting {
        at_ms: u64,
    },
}

impl Membership {
    pub(super) fn new(
        node_id: NodeId,
        fs: Fs,
        data_dir: PathBuf,
        core: &Core,
        fit_to_lead_after_ms: u64,
    ) -> Self {
        let committed = core.config_at(core.commit());
        Self {
            node_id,
            fs,
            data_dir,
            committed: committed.map_or(Config::unknown(), |entry| entry.config),
            state: State::Joining,
            fit_to_lead_after_ms,
        }
    }

    pub(super) fn is_serving(&self) -> bool {
        matches!(self.state, State::Serving { .. })
    }

    /// Whether the client port has been open long enough for clients to have reconnected.
    pub(super) fn is_fit_to_lead(&self, now_ms: u64) -> bool {
        matches!(self.state, State::Serving { since_ms } if now_ms >= since_ms + self.fit_to_lead_after_ms)
    }

    pub(super) fn next_deadline_ms(&self) -> Option<u64> {
        match self.state {
            State::Exiting { at_ms } => Some(at_ms),
            _ => None,
        }
    }

    pub(super) fn config_committed(
        &mut self,
        config: Config,
        is_leader: bool,
        peers: &mut Peers,
    ) -> Result<(), FatalError> {
        let before = std::mem::replace(&mut self.committed, config);
        if before != config {
            peers.committed(before, config);
        }
        let is_removed = before.is_member(self.node_id) && !config.is_member(self.node_id);
        if is_removed && !bug::ReplacedStays.injected() {
            if !before.is_voter(self.node_id) {
                return Err(self.retire(Fatal::Replaced, Reason::Replaced));
            }
            if !is_leader {
                return Err(self.replaced());
            }
            self.state = State::Removed;
        }
        Ok(())
    }

    /// Opens the client port once this node's promotion to voter has committed, even if there is no
    /// leader. Until then, the node being replaced may still be serving the same clients.
    pub(super) fn open_port_if_voter(&mut self, now_ms: u64, flags: &NodeFlags) {
        if self.state == State::Joining
            && (self.committed.voters().contains(&self.node_id)
                || bug::JoiningNodeServesEarly.injected())
        {
            self.state = State::Serving { since_ms: now_ms };
            flags.want_port();
        }
    }

    /// Makes a removed leader exit shortly after it has stepped down.
    pub(super) fn tick(&mut self, now_ms: u64, is_leader: bool) -> Result<(), FatalError> {
        match self.state {
            State::Removed if !is_leader => {
                let at_ms = now_ms + REMOVED_LEADER_EXIT_DELAY_MS;
                self.state = State::Exiting { at_ms };
            }
            State::Exiting { at_ms } if now_ms >= at_ms => return Err(self.replaced()),
            _ => {}
        }
        Ok(())
    }

    /// Fails once a majority has rejected this node's identity.
    pub(super) fn check_refusals(&self, peers: &Peers) -> Result<(), FatalError> {
        let Outcome::Exit(reason) = peers.refusal_outcome() else {
            return Ok(());
        };
        Err(match reason {
            // Two processes claim this node ID. Leave this data directory usable: it may be the
            // original, and the other process may be using the copy.
            Reason::DuplicateProcess => Fatal::Rejected.error(reason),
            Reason::Replaced => self.retire(Fatal::Replaced, reason),
            _ => self.retire(Fatal::Rejected, reason),
        })
    }

    /// Marks the data directory so that later starts fail, and returns the error to exit with.
    pub(super) fn retire(&self, kind: Fatal, reason: impl Display) -> FatalError {
        let fatal = kind.error(reason);
        if let Err(error) =
            ticketing_raftlog::retire(&self.fs, &self.data_dir, kind as u8, &fatal.message)
        {
            tracing::error!(
                "cannot mark {} as retired ({error}); make sure that no node is started on it",
                self.data_dir.display()
            );
        }
        fatal
    }

    fn replaced(&self) -> FatalError {
        self.retire(
            Fatal::Replaced,
            "this node was replaced; its data directory can be deleted",
        )
    }
}
