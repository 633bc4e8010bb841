//! Executes the outputs of the Raft core.

use std::collections::VecDeque;
use std::rc::Rc;

use ticketing::locks::ProposalOutcome;
use ticketing_raftlog::raft::{
    AppendKind, Body, ConfigEntry, EntryId, Input, Output, Role, Slot, Source,
};
use ticketing_raftlog::{NodeId, Position, Term};
use xxhash_rust::xxh3::xxh3_64;

use super::{NO_SHARD, Payloads, Replica, Stop};
use crate::node::bugs::NodeBug;
use crate::node::journal::{Journal, Payload};
use crate::node::messages::{Effect, LeaderState, Observation, PeerFrame, SnapshotFile, ToShard};
use crate::node::outcomes::Pending;

impl Replica {
    pub(super) fn execute(
        &mut self,
        output: Output,
        source: &mut Payloads,
        inputs: &mut VecDeque<Input>,
        journal: &mut impl Journal,
        effects: &mut Vec<Effect>,
    ) {
        match output {
            Output::PersistHardState(hard) => effects.push(Effect::PersistHardState(hard)),
            Output::Truncate {
                from,
                previous_term,
                epoch,
            } => {
                journal.truncate(from, previous_term, epoch);
                effects.push(Effect::Observation(Observation::Truncated(from)));
                if self.bug == Some(NodeBug::MovedAtTruncation) {
                    self.outcomes.truncated(from, |pending| {
                        let dropped = ToShard::Dropped(pending.payload, ProposalOutcome::Dropped);
                        effects.push(Effect::ToShard(pending.shard, dropped));
                    });
                }
            }
            Output::Reset { index, term, epoch } => {
                journal.reset(EntryId { term, index }, epoch);
                effects.push(Effect::Observation(Observation::ResetTo(EntryId {
                    term,
                    index,
                })));
            }
            Output::Append {
                first,
                count,
                term,
                kind,
                source: from,
            } => {
                let payloads = match (from, kind) {
                    (Source::Received { skip }, _) => {
                        source.received[skip as usize..][..count as usize].to_vec()
                    }
                    (Source::Own, AppendKind::Commands) => {
                        let own = std::mem::take(&mut source.own);
                        let pending = |(at, (shard, payload)): (usize, &(u16, Payload))| Pending {
                            index: first.plus(at as u64),
                            term,
                            shard: *shard,
                            payload: payload.clone(),
                        };
                        own.iter()
                            .enumerate()
                            .map(pending)
                            .filter(|p| p.shard != NO_SHARD)
                            .for_each(|p| self.outcomes.appended(p));
                        own.into_iter().map(|(_, payload)| payload).collect()
                    }
                    (Source::Own, _) => vec![Payload::from(&b""[..])],
                };
                assert_eq!(
                    payloads.len(),
                    count as usize,
                    "an append needs one payload per entry"
                );
                journal.append(term, kind, &payloads, self.core.epoch());
                let last = first.plus(u64::from(count) - 1);
                effects.push(Effect::Observation(Observation::Appended(last)));
            }
            Output::Send { to, message } => {
                let mut payloads = Vec::new();
                let mut chunk = Rc::from(&b""[..]);
                match message.body {
                    Body::Append { previous, run, .. } => {
                        for at in 1..=u64::from(run.count) {
                            let entry = journal.entry(previous.index.plus(at));
                            payloads.extend(entry.map(|entry| entry.payload.clone()));
                        }
                        assert_eq!(
                            payloads.len(),
                            run.count as usize,
                            "entries to send must be in the log"
                        );
                    }
                    Body::SnapshotChunk {
                        snapshot,
                        offset,
                        bytes,
                        ..
                    } => {
                        let file = self.snapshots.iter().find(|file| file.snapshot == snapshot);
                        let Some(file) = file else {
                            return;
                        };
                        let at = offset as usize;
                        chunk = Rc::from(&file.locks[at..at + bytes as usize]);
                    }
                    _ => {}
                }
                let frame = PeerFrame::Raft {
                    message,
                    payloads,
                    chunk,
                };
                effects.push(Effect::Send(to, frame));
            }
            Output::Commit { up_to } => {
                effects.push(Effect::Observation(Observation::Committed(up_to)))
            }
            Output::RoleChanged { role, term, leader } => {
                effects.push(Effect::Observation(Observation::Role {
                    role,
                    term,
                    leader,
                }));
                self.role_changed(role, term, leader, effects);
            }
            // Refused proposals stay in the queue and are retried.
            Output::ProposalRefused { .. } => {}
            Output::ReadIndexReady { request, index } => {
                if let Some((shard, request)) = self.pending_reads.remove(&request) {
                    effects.push(Effect::ToShard(
                        shard,
                        ToShard::ReadIndexReady(request, index),
                    ));
                }
            }
            Output::ReadIndexFailed { request } => {
                if let Some((shard, request)) = self.pending_reads.remove(&request) {
                    effects.push(Effect::ToShard(shard, ToShard::ReadIndexFailed(request)));
                }
            }
            Output::ConfigChanged {
                config,
                index,
                committed,
            } => {
                if committed {
                    self.config_committed(ConfigEntry { index, config }, effects);
                }
                self.notify_leader_slot(effects);
            }
            Output::ConfigCommitted { config, index } => {
                self.config_committed(ConfigEntry { index, config }, effects);
            }
            Output::ChangeRefused { change, reason } => {
                effects.push(Effect::Observation(Observation::ChangeRefused(
                    change, reason,
                )));
            }
            Output::TransferEnded { .. } => {
                if self.stop == Stop::Transferring {
                    self.stop = Stop::Done;
                    effects.push(Effect::Stopped);
                }
            }
            Output::StoreSnapshotChunk {
                snapshot,
                offset,
                bytes,
            } => {
                let Some(chunk) = &source.chunk else {
                    unreachable!("the core should store a chunk only in the step that receives it");
                };
                // The leader is sending chunks again, so forget any snapshot that was waiting for
                // disk space.
                self.snapshot_awaiting_space = None;
                // On a full disk, fail half of the snapshots. The rest are assumed to fit in the
                // reserved space.
                if !self.has_space && snapshot.id.is_multiple_of(2) {
                    self.staged.clear();
                    self.snapshot_awaiting_space = Some(snapshot);
                    return effects.push(Effect::ChunkNotStored);
                }
                self.staged.truncate(offset as usize);
                self.staged.extend_from_slice(&chunk[..bytes as usize]);
                inputs.push_back(Input::SnapshotChunkStored {
                    snapshot,
                    next_offset: self.staged.len() as u64,
                });
            }
            Output::InstallSnapshot { snapshot, config } => {
                let bytes = std::mem::take(&mut self.staged);
                if xxh3_64(&bytes) != snapshot.id {
                    return inputs.push_back(Input::SnapshotInstalled {
                        snapshot,
                        valid: false,
                    });
                }
                let file = SnapshotFile {
                    snapshot,
                    config,
                    locks: Rc::from(bytes),
                    position: Position::ZERO,
                };
                effects.push(Effect::SaveSnapshot(file, true));
            }
            Output::SnapshotWanted => self.snapshot_wanted = true,
        }
    }

    pub(super) fn role_changed(
        &mut self,
        role: Role,
        term: Term,
        leader: Option<NodeId>,
        effects: &mut Vec<Effect>,
    ) {
        let leading = (role == Role::Leader).then_some(term);
        if leading.is_none() || leading != self.leading {
            let leader_state = match leading {
                Some(term) if self.bug == Some(NodeBug::ServesBeforeApplied) => {
                    self.ready = true;
                    LeaderState::Ready(term)
                }
                Some(_) => LeaderState::Elected,
                None => {
                    self.notified_slot = self.slot_of_leader(leader);
                    LeaderState::Follower(self.notified_slot.map(|slot| slot.0))
                }
            };
            if !matches!(leader_state, LeaderState::Ready(_)) {
                self.ready = false;
            }
            self.notify_shards(&ToShard::LeaderState(leader_state), effects);
        }
        self.leading = leading;
        if leading.is_none() && self.stop == Stop::Draining {
            self.stop = Stop::Done;
            effects.push(Effect::Stopped);
        }
    }

    /// The leader's position in the clients' address list, for redirects. Returns `None` if another
    /// node leads from this node's own position, as can happen during a replacement, because that
    /// redirect would loop.
    pub(super) fn slot_of_leader(&self, leader: Option<NodeId>) -> Option<Slot> {
        let config = self.core.config().config;
        let slot = leader.and_then(|leader| config.slot_of(leader));
        slot.filter(|slot| {
            leader == Some(self.node_id) || config.slot_of(self.node_id) != Some(*slot)
        })
    }

    /// Notifies the shards if a membership change altered where clients should be redirected.
    fn notify_leader_slot(&mut self, effects: &mut Vec<Effect>) {
        if self.bug == Some(NodeBug::LeaderLookedUpOnce) {
            return;
        }
        let slot = self.slot_of_leader(self.core.leader());
        if self.leading.is_none() && self.core.role() != Role::Leader && slot != self.notified_slot
        {
            self.notified_slot = slot;
            let leader_state = LeaderState::Follower(slot.map(|slot| slot.0));
            self.notify_shards(&ToShard::LeaderState(leader_state), effects);
        }
    }

    fn config_committed(&mut self, now: ConfigEntry, effects: &mut Vec<Effect>) {
        if now.index <= self.committed.index {
            return;
        }
        let before = std::mem::replace(&mut self.committed, now);
        let (before, now) = (Box::new(before), Box::new(now));
        let is_member = now.config.is_member(self.node_id);
        effects.push(Effect::Observation(Observation::ConfigCommitted {
            before,
            now,
        }));
        if is_member {
            self.was_member = true;
        } else if self.was_member && self.bug != Some(NodeBug::ReplacedStays) {
            self.leaving = true;
        }
    }
}
