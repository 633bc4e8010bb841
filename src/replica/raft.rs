//! Drives the Raft core and executes its outputs.

use bytes::Bytes;
use ticketing_raftlog::raft::{AppendKind, Body, Input, Message, Output, Role as RaftRole, Source};
use ticketing_raftlog::{Control, LogIndex, NodeId, RecordKind, RecordRef, Term};

use crate::channels::messages::{FromReplica, LeaderState};

use super::shutdown::ShutdownPhase;
use super::state::Replica;
use super::tail::{Entries, Op, Proposing, one};

impl Replica {
    /// Feeds `input` to the core and handles the outputs in order.
    pub(super) fn step(&mut self, input: Input) {
        if self.stop != ShutdownPhase::Serving && self.cluster.is_some() {
            // The log is closing and must not receive more entries.
            return;
        }
        self.inputs.push_back(input);
        while let Some(input) = self.inputs.pop_front() {
            let mut outputs = std::mem::take(&mut self.outputs);
            self.core.step(input, &mut outputs);
            for output in outputs.drain(..) {
                self.handle_output(output);
            }
            self.outputs = outputs;
        }
    }

    fn handle_output(&mut self, output: Output) {
        match output {
            Output::PersistHardState(state) => self.hard_state_due = Some(state),
            Output::Truncate {
                from,
                previous_term,
                epoch,
            } => {
                self.track_pending_proposals();
                tracing::info!(%from, "truncating entries that conflict with the leader's log");
                let control = Control::Truncate {
                    from,
                    previous_term,
                };
                self.tail.push(Op::Control(control), epoch);
                self.last = from.previous();
            }
            Output::Reset { index, term, epoch } => {
                // Drop a batch that is waiting for disk space. The installed snapshot makes it
                // obsolete, and it would block the log reset.
                if self.blocked.take().is_some() {
                    self.starved = false;
                }
                let is_written = self.writing.is_some();
                self.tail.reset(index, term, epoch, is_written);
                self.last = index;
            }
            Output::Append {
                first,
                count,
                term,
                kind,
                source,
            } => self.append(first, count, term, kind, source),
            Output::Send { to, message } => self.send(to, &message),
            // Nothing to do: the code that sends entries to the shards polls the commit index
            // itself.
            Output::Commit { .. } => {}
            Output::RoleChanged { role, term, leader } => self.role_changed(role, term, leader),
            Output::ProposalRefused { .. } => self.accepted = false,
            Output::ReadIndexReady { request, index } => self.read_ready(request, Some(index)),
            Output::ReadIndexFailed { request } => self.read_ready(request, None),
            Output::ConfigChanged {
                config,
                index,
                committed,
            } => {
                let ids = |nodes: &[NodeId]| {
                    let ids: Vec<_> = nodes.iter().map(NodeId::to_string).collect();
                    ids.join(",")
                };
                let (voters, learners) = (ids(config.voters()), ids(config.learners()));
                let joining = config.replacement().map(|r| tracing::field::display(r.new));
                tracing::info!(%index, %voters, %learners, joining, "membership changed");
                if committed {
                    // Handle the commit here: Raft emits no ConfigCommitted for a configuration
                    // that came from a snapshot.
                    self.config_committed(config);
                }
            }
            Output::ConfigCommitted { config, .. } => self.config_committed(config),
            Output::ChangeRefused { reason, .. } => self.change_refused(reason),
            Output::TransferEnded { result } => {
                if result == ticketing_raftlog::raft::TransferResult::SteppedDown {
                    self.dispatcher.broadcast(|| FromReplica::Transferred);
                }
                self.transfer_ended(result);
            }
            Output::StoreSnapshotChunk {
                snapshot,
                offset,
                bytes,
            } => self.store_chunk(snapshot, offset, bytes),
            Output::InstallSnapshot { snapshot, config } => self.install(snapshot, config),
            Output::SnapshotWanted => self.snapshots.want(),
        }
    }

    fn append(
        &mut self,
        first: LogIndex,
        count: u32,
        term: Term,
        kind: AppendKind,
        source: Source,
    ) {
        let epoch = self.core.epoch();
        self.last = first.plus(u64::from(count)).previous();
        let entries = match (source, kind) {
            (Source::Own, AppendKind::Commands) => {
                self.accepted = true;
                match self.proposing.take() {
                    Some(Proposing::Ahead(entries)) => {
                        debug_assert_eq!(
                            entries.first, first,
                            "proposals must start at the next log index"
                        );
                        entries
                    }
                    // `build_batch` has already put these entries in the next disk write, so do not
                    // queue them again. Just keep them in memory for replication to followers.
                    Some(Proposing::Batch(entries)) => {
                        return self.tail.writes_own(Some(entries), epoch);
                    }
                    None => return self.tail.writes_own(None, epoch),
                }
            }
            (Source::Own, AppendKind::Noop) => {
                self.dispatcher.lead_from(first, term);
                self.reached = 0;
                one(RecordKind::Noop, term, first, &[])
            }
            (Source::Own, AppendKind::Config(config)) => {
                let mut bytes = Vec::new();
                config.encode(&mut bytes);
                one(RecordKind::Config, term, first, &bytes)
            }
            (Source::Received { skip }, _) => received_entries(&self.received, skip, first, count),
        };
        self.tail.push(Op::Entries(entries), epoch);
    }

    fn role_changed(&mut self, role: RaftRole, term: Term, leader: Option<NodeId>) {
        self.counters.term.set(term.0);
        let leader_slot = leader.and_then(|leader| self.core.config().config.slot_of(leader));
        let name = match role {
            RaftRole::Follower => "follower",
            RaftRole::PreCandidate => "pre-candidate",
            RaftRole::Candidate => "candidate",
            RaftRole::Leader => "leader",
        };
        tracing::info!(
            term = term.0,
            leader_slot = leader_slot.map(|slot| slot.0),
            "became {name}"
        );
        if leader.is_some() {
            self.flags.set_suspended(false);
        }
        let leading = (role == RaftRole::Leader).then_some(term);
        if self.leading.is_some() && leading != self.leading {
            self.track_pending_proposals();
            self.dispatcher.step_down();
        }
        let changed = leading.is_none() || leading != self.leading;
        self.leading = leading;
        if !changed {
            return;
        }
        self.ready = false;
        if self.cluster.is_none() {
            return;
        }
        let lead = match leading {
            Some(_) => LeaderState::Elected,
            None => {
                // While a node is being replaced, it shares a slot (position in the clients'
                // address list) with its replacement. If the leader has this node's slot, report no
                // leader, or clients would be redirected back here.
                let own = self.core.config().config.slot_of(self.node_id);
                LeaderState::Follower(
                    leader_slot
                        .filter(|_| leader_slot != own)
                        .map(|slot| slot.0),
                )
            }
        };
        self.dispatcher.broadcast(|| FromReplica::LeaderState(lead));
    }

    /// Appends a message's payload (log records or a snapshot chunk) to `out`. Returns `None` if it
    /// is no longer available.
    pub(super) fn bytes_of(&self, message: &Message, out: &mut Vec<u8>) -> Option<()> {
        match message.body {
            Body::Append { previous, run, .. } => {
                let first = previous.index.next();
                let count = u64::from(run.count);
                let all = self.tail.read(&self.log, first, count, |record| {
                    debug_assert_eq!(
                        record.term, run.term,
                        "all entries of an Append must have the same term"
                    );
                    record.encode(out);
                });
                all.then_some(())
            }
            Body::SnapshotChunk {
                snapshot,
                offset,
                bytes,
                ..
            } => self.snapshot_bytes(&snapshot, offset, bytes, out),
            _ => Some(()),
        }
    }
}

/// Extracts `count` entries after the first `skip`. The records were validated on receipt.
fn received_entries(received: &[u8], skip: u32, first: LogIndex, count: u32) -> Entries {
    let mut rest = received;
    let mut skipped = 0;
    while skipped < skip {
        let Some((_, bytes)) = RecordRef::read(rest) else {
            unreachable!("the Raft core skipped more entries than were received");
        };
        rest = &rest[bytes..];
        skipped += 1;
    }
    let mut end = 0;
    for _ in 0..count {
        let Some((_, bytes)) = RecordRef::read(&rest[end..]) else {
            unreachable!("the Raft core appended more entries than were received");
        };
        end += bytes;
    }
    Entries {
        first,
        count,
        records: Bytes::copy_from_slice(&rest[..end]),
    }
}
