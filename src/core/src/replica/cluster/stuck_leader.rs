//! Makes a leader give way when the other voters would do better without it. Raft itself notices only
//! a lost majority and a stalled append.
//!
//! - If a disk operation hangs, the leader transfers leadership, usually before clients are affected.
//! - If it cannot commit, for any reason, it steps down. That also works if it cannot bring a successor
//!   up to date.
//!
//! Giving way can do more harm than the fault. So a successor must reach a majority whose disks have been
//! much faster (ADR 0020). A leader that still serves does not count itself, because it may be unable to vote.

use ticketing_raftlog::raft::{Core, Input, PeerDelay, PeerProgress, Role};
use ticketing_raftlog::{LogIndex, NodeId, Term};

use super::of;
use crate::bug;
use crate::channels::admin::AdminCommand;
use crate::fatal::FatalError;
use crate::limits::DIR_CHECK_MS;
use crate::metrics::health::Problem;
use crate::peers::Peers;
use crate::replica::{DiskOpKind, Replica};

/// A leader steps down after this many disk timeouts or election timeouts, whichever are longer.
const STEP_DOWN_TIMEOUTS: u64 = 6;
/// A peer's disk counts as faster if its longest recent wait, times this factor, is at most the leader's.
const FASTER_FACTOR: u64 = 3;
/// For this long after a write of its state file, a node counts on being able to persist a vote.
const VOTE_TEST_VALID_MS: u64 = 5_000;
/// A successor may need either of these to bring the same peers up to date. If they were compared apart, a node that
/// reads its log and one that reads its snapshot would each find the other faster.
const PEER_READS: [DiskOpKind; 2] = [DiskOpKind::ReadLogForPeer, DiskOpKind::ReadSnapshotForPeer];

#[derive(Debug, Default)]
pub(super) struct StuckLeader {
    // The state of replication, and since when this leader has been failing to advance it.
    stalled: Option<(Replicated, u64)>,
}

/// Changes with every step toward the next commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Replicated {
    term: Term,
    commit: LogIndex,
    // The entries that the peers lack for that commit, in total.
    missing: u64,
    // The parts of snapshots that the peers have stored, in total.
    snapshot_bytes: u64,
}

/// Whether `candidate` reaches a majority of voters that `can_vote`, not counting the leader. A leader whose
/// disk hangs may be unable to persist its vote.
pub(super) fn can_win_without_leader(
    core: &Core,
    peers: &Peers,
    candidate: NodeId,
    can_vote: impl Fn(NodeId) -> bool,
) -> bool {
    let counts = |voter| Some(voter) != core.leader() && can_vote(voter);
    counts(candidate) && can_win(core, peers, candidate, counts)
}

fn can_win(
    core: &Core,
    peers: &Peers,
    candidate: NodeId,
    can_vote: impl Fn(NodeId) -> bool,
) -> bool {
    let reaches = |voter| peers.are_linked(candidate, voter) || bug::AssumesPeersLinked.injected();
    core.is_quorum(|voter| can_vote(voter) && (voter == candidate || reaches(voter)))
}

impl Replica {
    /// Call this after each review of the members' health.
    pub(super) fn yield_if_stuck(&mut self) -> Result<(), FatalError> {
        if self.core.role() != Role::Leader {
            return Ok(());
        }
        let is_replaceable = self.may_yield_for_stalled_write();
        self.step(Input::Replaceable { is_replaceable })?;
        if let Some(waited_ms) = self.time_stalled_commit()
            && self.should_step_down(waited_ms)
            && !bug::StuckLeaderStays.injected()
        {
            tracing::warn!(
                "stepping down: nothing has committed for {waited_ms} ms, although a majority is \
                 waiting for this node; check its disk and network"
            );
            return self.step(Input::StepDown);
        }
        if let Some((kind, successor)) = self.reason_to_transfer()
            && !bug::HungLeaderStays.injected()
            && of(&mut self.cluster).admin.should_transfer(self.now.ms())
        {
            let operation = kind.description();
            tracing::warn!("transferring leadership, because {operation} hangs");
            let to = Some(successor);
            return self.step(Input::Transfer { to });
        }
        Ok(())
    }

    /// Like [`Self::check_transfer`], for the transfer that `command` would start, if any.
    pub(super) fn check_transfer_by(&mut self, command: &AdminCommand) -> Result<(), &'static str> {
        let (config, own_id) = (self.core.config().config, self.health.node_id());
        let voter = |slot: u8| config.voters().get(usize::from(slot)).copied();
        match *command {
            AdminCommand::Transfer(Some(slot)) => match voter(slot) {
                Some(to) if to != own_id => self.check_transfer(Some(to)),
                _ => Ok(()),
            },
            AdminCommand::Replace { slot, .. } if voter(slot) != Some(own_id) => Ok(()),
            AdminCommand::Transfer(None) | AdminCommand::Drain | AdminCommand::Replace { .. } => {
                self.check_transfer(None)
            }
            _ => Ok(()),
        }
    }

    /// Fails if a transfer to `wanted`, or else to the best successor, could leave the cluster without a leader.
    /// If the election needs this node's vote, that takes a test write, so the caller has to try again.
    pub(super) fn check_transfer(&mut self, wanted: Option<NodeId>) -> Result<(), &'static str> {
        let core = &self.core;
        let successor = wanted.or_else(|| core.known_successor());
        let needs_own_vote = (successor.zip(self.peers())).is_some_and(|(successor, peers)| {
            !can_win_without_leader(core, peers, successor, |_| true)
        });
        let written_ms = self.writer.state_written_ms();
        if core.role() != Role::Leader || !needs_own_vote {
            Ok(())
        } else if self.health.is_disk_hung() {
            Err(
                "the leader's disk hangs, and the successor reaches too few other voters to be elected \
                 without it; first start the missing voters, or repair their links",
            )
        } else if self.now.ms() < written_ms + VOTE_TEST_VALID_MS {
            Ok(())
        } else {
            self.writer.test_vote();
            Err("the election needs the leader's vote, so the leader is testing its disk")
        }
    }

    /// How long this leader has held up the next commit, if it does.
    fn time_stalled_commit(&mut self) -> Option<u64> {
        let (core, commit) = (&self.core, self.core.commit());
        let has_work = core.last_index() > commit || !self.proposals.is_empty();
        let is_at_fault =
            has_work && !self.has_diverged() && core.is_quorum(|node| self.is_waiting(node));
        let needed = commit.next().max(core.term_start()?);
        let lags = core
            .peers()
            .map(|peer| needed.0.saturating_sub(peer.matched.0));
        let offsets = core.peers().map(|peer| peer.snapshot_offset);
        let state = Replicated {
            term: core.term(),
            commit,
            missing: lags.fold(0, u64::wrapping_add),
            snapshot_bytes: offsets.fold(0, u64::wrapping_add),
        };
        let stalled = &mut of(&mut self.cluster).stuck.stalled;
        let unchanged = stalled.filter(|(before, _)| *before == state);
        *stalled = is_at_fault.then(|| unchanged.unwrap_or((state, self.now.ms())));
        Some(self.health.waited_ms((*stalled)?.1))
    }

    /// Whether `node` could vote, and would not hold up a successor's first commit.
    fn is_waiting(&self, node: NodeId) -> bool {
        match self.core.delay_of(node) {
            None if node == self.health.node_id() => {
                self.core.persisted() == self.core.last_index()
                    && self
                        .actions
                        .in_flight
                        .since_ms(DiskOpKind::WriteState)
                        .is_none()
            }
            None => true,
            Some(PeerDelay::Snapshot) => self.health.is_disk_hung(),
            Some(PeerDelay::Network | PeerDelay::Disk) => false,
        }
    }

    /// Raft's probe times only the peers' appends. If this leader's appends wait for its state file, the peers'
    /// state files must be faster too, because an election writes them.
    fn may_yield_for_stalled_write(&self) -> bool {
        let in_flight = &self.actions.in_flight;
        let state_wait_ms = in_flight
            .since_ms(DiskOpKind::WriteState)
            .filter(|_| in_flight.since_ms(DiskOpKind::WriteLog).is_none())
            .map(|since_ms| self.health.waited_ms(since_ms));
        self.is_replaceable(|node| {
            state_wait_ms.is_none_or(|waited_ms| {
                waited_ms >= self.peer_report_ms() && self.may_do_better(node, waited_ms)
            })
        })
    }

    fn should_step_down(&self, waited_ms: u64) -> bool {
        let core = &self.core;
        let timeout_ms = self.health.disk_timeout_ms.max(core.election_timeout_ms());
        let is_better = |node| self.is_waiting(node) && self.may_do_better(node, waited_ms);
        let counts = |node| match node == self.health.node_id() {
            true => self.is_waiting(node) && !bug::NeverCountsOwnVote.injected(),
            false => is_better(node),
        };
        // This node votes only for a candidate that has its whole log.
        let wins_with_own_vote = |peer: PeerProgress| {
            peer.matched == core.last_index()
                && core.config().config.is_voter(peer.node)
                && is_better(peer.node)
                && self
                    .peers()
                    .is_some_and(|peers| can_win(core, peers, peer.node, counts))
        };
        waited_ms >= STEP_DOWN_TIMEOUTS * timeout_ms
            && (self.is_replaceable(is_better) || core.peers().any(wins_with_own_vote))
    }

    /// Whether the voters that `can_vote` could elect one of them without this leader.
    fn is_replaceable(&self, can_vote: impl Fn(NodeId) -> bool) -> bool {
        let (core, config) = (&self.core, self.core.config().config);
        let mut candidates = config.members().filter(|&node| config.is_voter(node));
        self.peers().is_some_and(|peers| {
            candidates.any(|candidate| can_win_without_leader(core, peers, candidate, &can_vote))
        })
    }

    /// Whether the disk of `node` is worth a try, now that clients have waited for `waited_ms`.
    fn may_do_better(&self, node: NodeId, waited_ms: u64) -> bool {
        // A leader that has served and then gets stuck has a new fault, so a disk that has recovered deserves
        // another try. One that has never served may just have the fault of its predecessor.
        let has_recovered = !self.health.problems_of(node).contains(Problem::DiskHung);
        self.is_ready() && has_recovered || self.has_faster_disk(node, waited_ms)
    }

    /// How long an operation must hang until even an idle peer has reported a disk that is just as slow.
    fn peer_report_ms(&self) -> u64 {
        2 * self.health.disk_timeout_ms + DIR_CHECK_MS
    }

    /// An operation that has hung for too long, and the voter to transfer leadership to.
    fn reason_to_transfer(&self) -> Option<(DiskOpKind, NodeId)> {
        self.actions.in_flight.iter().find_map(|(kind, since_ms)| {
            let successor = self.successor_for(kind, self.health.waited_ms(since_ms))?;
            Some((kind, successor))
        })
    }

    /// The voter that should lead instead, given that an operation of `kind` has hung for `waited_ms`.
    fn successor_for(&self, kind: DiskOpKind, waited_ms: u64) -> Option<NodeId> {
        let (core, peers) = (&self.core, self.peers()?);
        // Without its state file, this node can go on leading for a while, but could not even follow.
        if kind == DiskOpKind::WriteState && !bug::YieldsWithoutStateFile.injected()
            || waited_ms < self.peer_report_ms()
        {
            return None;
        }
        let is_better = |node| self.is_healthy_peer(node) && self.has_faster_disk(node, waited_ms);
        // A leader that cannot serve anyway loses nothing by an election that needs its vote.
        let may_count_on_all = matches!(
            kind,
            DiskOpKind::ReadLogForShards | DiskOpKind::LoadSnapshot
        );
        core.fit_successor(|candidate| match may_count_on_all {
            _ if bug::YieldsWithoutMajority.injected() => is_better(candidate),
            true => is_better(candidate) && can_win(core, peers, candidate, |_| true),
            false => can_win_without_leader(core, peers, candidate, is_better),
        })
    }

    /// Compares the operations that hang on this node. If the disk of `node` hangs now, also compares the writes that
    /// an election and a commit wait for. Any other operation may hang there for good, and do no harm.
    fn has_faster_disk(&self, node: NodeId, waited_ms: u64) -> bool {
        let Some((_, report)) = self.peers().and_then(|peers| peers.report_of(node)) else {
            return false;
        };
        let is_hung = self.health.problems_of(node).contains(Problem::DiskHung);
        let hangs = |kind| {
            let since_ms = self.actions.in_flight.since_ms(kind);
            since_ms.is_some_and(|since_ms| self.health.counts_as_hanging(kind, since_ms))
        };
        let has_hung_read = PEER_READS.into_iter().any(hangs);
        let matters = |kind: &&DiskOpKind| {
            is_hung && matches!(kind, DiskOpKind::WriteLog | DiskOpKind::WriteState)
                || hangs(**kind)
                || has_hung_read && PEER_READS.contains(kind)
                || bug::ComparesEveryDiskOp.injected()
        };
        let mut kinds = DiskOpKind::ALL.iter().filter(matters);
        kinds.all(|&kind| {
            u64::from(report.disk_waits_ms[kind as usize]) * FASTER_FACTOR <= waited_ms
        }) || bug::IgnoresPeerDisks.injected()
    }

    /// Lag does not count, because this leader may be its cause.
    fn is_healthy_peer(&self, node: NodeId) -> bool {
        let mut problems = self.health.problems_of(node).iter();
        problems.all(|problem| problem.allows_leading() || problem == Problem::Lagging)
    }

    fn peers(&self) -> Option<&Peers> {
        self.cluster.as_ref().map(|cluster| &cluster.peers)
    }
}
