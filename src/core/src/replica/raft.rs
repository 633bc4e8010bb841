//! Feeds the Raft core and routes its outputs to the components.

use std::iter::from_fn;

use bytes::Bytes;
use ticketing_raftlog::raft::{
    AppendKind, Body, Config, EntryId, Input, Message, Output, Role, Source, TransferResult,
};
use ticketing_raftlog::{LogIndex, NodeId, RecordKind, RunRef, Term};

use super::leadership::leader_slot;
use super::storage::disk::Op;
use super::storage::log_reader::{LogRead, ReadLog, Reader};
use super::storage::scrubber;
use super::storage::tail::{Entries, offset_after};
use super::{Replica, cluster};
use crate::bug;
use crate::channels::messages::FromReplica;
use crate::fatal::FatalError;
use crate::metrics::counters::between_us;
use crate::peers::wire;

/// An executed output of the Raft core, recorded for the simulator's checkers.
#[derive(Debug)]
pub struct RaftEvent {
    /// The output.
    pub output: Output,
    /// The node's role at the end of the step that produced the output.
    pub role: Role,
    /// The node's term at the end of that step.
    pub term: Term,
    /// The entries of an [`Output::Append`], as read back from the log's tail.
    pub entries: Vec<(RecordKind, Term, LogIndex, Vec<u8>)>,
}

/// The bytes that belong to an input. The core itself sees only counts.
pub(super) enum Payload {
    None,
    /// A peer's log records or snapshot chunk.
    Received(Vec<u8>),
    /// The shards' commands.
    Proposed(Entries),
    /// Entries that were read from the disk for a peer.
    Read(Entries),
}

impl Replica {
    /// Returns the Raft events since the previous call. Recording starts with the first call.
    pub fn take_raft_events(&mut self) -> Vec<RaftEvent> {
        self.trace.replace(Vec::new()).unwrap_or_default()
    }

    /// Feeds `input`, if any, to the core and executes the outputs in order.
    pub(super) fn step(&mut self, input: impl Into<Option<Input>>) -> Result<(), FatalError> {
        input
            .into()
            .map_or(Ok(()), |input| self.step_with(input, Payload::None))
    }

    pub(super) fn step_with(
        &mut self,
        input: Input,
        mut payload: Payload,
    ) -> Result<(), FatalError> {
        if !self.writer.is_open() && self.cluster.is_some() {
            // The log is closing and must not receive more entries.
            return Ok(());
        }
        let mut outputs = std::mem::take(&mut self.outputs);
        self.core.step(input, &mut outputs);
        for output in outputs.drain(..) {
            let result = self.execute(output, &mut payload);
            self.record(output);
            result?;
        }
        self.outputs = outputs;
        Ok(())
    }

    /// Informs the core which entries it can send without a read.
    pub(super) fn report_evicted(&mut self) -> Result<(), FatalError> {
        let up_to = self.writer.tail().evicted();
        let has_changed = self.cluster.is_some() && up_to != self.core.evicted();
        self.step(has_changed.then_some(Input::Evicted { up_to }))
    }

    /// Passes the entries from a read of the log to their receiver.
    pub(super) fn log_read(&mut self, read: LogRead) -> Result<(), FatalError> {
        if let Some(batch) = &read.damaged {
            let (next, log) = (self.dispatcher.next(), self.writer.log_mut());
            scrubber::batch_damaged(batch, next, log, &self.counters)?;
        }
        let Reader::Peer { peer, term } = read.reader else {
            self.dispatcher.entries_read(read.entries);
            return Ok(());
        };
        // Raft requests entries of one term and kind, which form a single run.
        let (first, entries) = (read.first, read.entries.into_iter().next());
        let count = entries.as_ref().map_or(0, |it| it.count);
        let input = Input::EntriesRead {
            peer,
            term,
            first,
            count,
        };
        self.step_with(input, entries.map_or(Payload::None, Payload::Read))
    }

    /// Proposes the queued commands in batches. The log and the followers get the same bytes.
    pub(super) fn propose(&mut self) -> Result<(), FatalError> {
        while let Some(term) = self.proposing_term()
            && self.may_start_batch()
        {
            let first = self.writer.last_index().next();
            let (entries, joined) = self.proposals.join(first, term);
            let (count, bytes) = (entries.count, entries.payloads.len() as u64);
            if count > 0 {
                self.step_with(Input::Propose { count, bytes }, Payload::Proposed(entries))?;
            }
            let last = self.writer.last_index();
            if last < first {
                // Raft has too many uncommitted entries, so the commands stay queued.
                break;
            }
            self.commits.proposed(last, self.now.us);
            for proposed in from_fn(|| self.proposals.pop_if(|_| true)).take(joined) {
                // The cast wraps on purpose: the shards' timestamps are also wrapping microseconds.
                let waited_us = between_us(proposed.since_us, self.now.us as u32);
                self.counters.queue_us.record(waited_us);
                if proposed.batch.needs_sync_mark
                    && self.writer.syncs_appends()
                    && let Some(dropped) = &mut self.dropped_writes
                {
                    dropped.edit_appended(proposed.first..=proposed.last());
                }
                self.dispatcher.expect(proposed);
            }
            self.writer.write_queued(self.now, &mut self.actions);
        }
        Ok(())
    }

    /// In a cluster, a batch need not wait for the local disk: followers can commit it without the
    /// leader's write (Raft dissertation, section 10.2.1).
    fn may_start_batch(&self) -> bool {
        self.writer.is_free() || self.cluster.is_some() && self.writer.accepts_ahead()
    }

    /// The current term, if there are queued proposals and this node may propose them.
    fn proposing_term(&self) -> Option<Term> {
        let is_paused = self.proposals.is_empty()
            || self.core.is_transferring()
            || self.core.may_be_deposed()
            || self.has_diverged()
            || (self.dropped_writes.as_ref()).is_some_and(|dropped| !dropped.covers_proposals());
        self.leadership.term().filter(|_| !is_paused)
    }

    fn execute(&mut self, output: Output, payload: &mut Payload) -> Result<(), FatalError> {
        match output {
            Output::PersistHardState(state) => self.writer.persist_hard_state(state),
            Output::Truncate {
                from,
                previous_term,
                epoch,
            } => {
                // Raft may emit RoleChanged only afterward, but the proposals' outcomes are open now.
                self.step_down();
                tracing::info!(%from, "truncating entries that conflict with the leader's log");
                self.writer.truncate(from, previous_term, epoch);
                let (term, index) = (previous_term, from.previous());
                let token = self.dispatcher.token_offsets.token(EntryId { term, index });
                self.lease_clock.truncated_after(token);
                if bug::MovedAtTruncation.injected() {
                    self.dispatcher.resolve_outcomes(from, self.core.term());
                }
            }
            Output::Reset { index, term, epoch } => {
                self.writer.reset(index, term, epoch);
                self.lease_clock.truncated_after(0);
            }
            Output::Append {
                first,
                count,
                term,
                kind,
                source: Source::Received { skip },
            } => {
                // The entries were validated on receipt.
                let mut payloads = payload.take_received();
                payloads.drain(..offset_after(&payloads, skip.into()));
                let entries = Entries {
                    kind: kind.into(),
                    term,
                    first,
                    count,
                    // Drop the spare capacity, which the cache's limit would not count.
                    payloads: payloads.into_boxed_slice().into(),
                };
                // A no-op is always sent alone.
                if let Some(record) = entries.run().records().next() {
                    self.dispatcher.token_offsets.add_record(&record);
                }
                self.writer.append(entries, self.core.epoch());
            }
            Output::Append {
                first, term, kind, ..
            } => self.append_own(first, term, kind, payload),
            Output::Send { to, message } => self.send(to, &message, payload),
            Output::ReadEntries { peer, first, count } => {
                let (term, last) = (self.core.term(), first.plus(count.into()).previous());
                let (log, tail) = (self.writer.log(), self.writer.tail());
                let read = ReadLog::new(Reader::Peer { peer, term }, first, last, log, tail);
                if bug::ReadsOnExecutor.injected() {
                    read.clone().run();
                }
                self.actions.start(Op::ReadLog(read));
            }
            // `dispatch` and `propose` read these results from the core and the log.
            Output::Commit { .. } | Output::ProposalRefused { .. } => {}
            Output::RoleChanged { role, term, leader } => self.role_changed(role, term, leader),
            Output::ElectionTimeoutChanged { timeout_ms, cause } => match cause {
                Some(cause) => tracing::warn!(
                    "elections keep failing, so the election timeout is now {timeout_ms} ms: {cause}"
                ),
                None => tracing::info!(
                    "the leader is stable; the election timeout is now {timeout_ms} ms"
                ),
            },
            Output::CommitConflict { index } => tracing::error!(
                %index,
                "the leader's log contradicts an entry that this node has committed: {}",
                ticketing_raftlog::admission::Reason::Forked
            ),
            Output::SlowElection {
                elapsed_ms,
                write_ms,
            } => tracing::warn!(
                "slow election: it took {elapsed_ms} ms, which exceeds raft.election_timeout_ms; \
                 this node's slowest recent disk write took {write_ms} ms"
            ),
            Output::ReadIndexReady { request, index } => cluster::of(&mut self.cluster)
                .reads
                .confirmed(request, index),
            Output::ReadIndexFailed { request } => cluster::of(&mut self.cluster)
                .reads
                .failed(request, &mut self.dispatcher),
            Output::ConfigChanged {
                config,
                index,
                committed,
            } => {
                log_config(&config, index);
                self.leadership
                    .config_changed(&self.core, &mut self.dispatcher);
                // Raft emits no ConfigCommitted for a configuration that came from a snapshot.
                if committed {
                    self.config_committed(config)?;
                }
            }
            Output::ConfigCommitted { config, .. } => self.config_committed(config)?,
            Output::ChangeRefused { reason, .. } => cluster::of(&mut self.cluster)
                .admin
                .change_ended(Some(reason), &self.core),
            Output::TransferEnded { result } => {
                if result == TransferResult::SteppedDown && !bug::DrainFailsReleases.injected() {
                    self.dispatcher.broadcast(|| FromReplica::Transferred);
                }
                cluster::of(&mut self.cluster)
                    .admin
                    .transfer_ended(result, &self.core);
            }
            Output::StoreSnapshotChunk {
                snapshot,
                offset,
                bytes,
            } => {
                let chunk = &payload.take_received()[..bytes as usize];
                let receiver = &mut cluster::of(&mut self.cluster).snapshot_receiver;
                receiver.store(
                    snapshot,
                    offset,
                    chunk,
                    self.writer.log(),
                    &mut self.actions,
                );
            }
            Output::InstallSnapshot { snapshot, config } => {
                let receiver = &mut cluster::of(&mut self.cluster).snapshot_receiver;
                receiver.install(snapshot, config, self.writer.log(), &mut self.actions);
            }
            Output::SnapshotWanted => self.snapshots.want(),
            Output::ProbeDisk => self.writer.probe(),
            Output::PersistExclusion(exclusion) => self.writer.persist_exclusion(exclusion),
            Output::TailCertain => self.writer.persist_tail_certain(),
        }
        Ok(())
    }

    fn append_own(&mut self, first: LogIndex, term: Term, kind: AppendKind, payload: &mut Payload) {
        let epoch = self.core.epoch();
        let entries = match kind {
            AppendKind::Noop => {
                let offsets = &mut self.dispatcher.token_offsets;
                let previous = self.core.term_at(first.previous());
                let previous = previous.and_then(|term| offsets.get(term));
                let noop = self
                    .token_clock
                    .noop(first, previous.unwrap_or(0), self.now);
                offsets.insert(term, noop.offset);
                if self.cluster.is_none() {
                    self.writer.persist_token_offset(noop.offset);
                }
                Entries::one(RecordKind::Noop, term, first, &noop.encode())
            }
            AppendKind::Config(config) => {
                let mut bytes = Vec::new();
                config.encode(&mut bytes);
                Entries::one(RecordKind::Config, term, first, &bytes)
            }
            AppendKind::Commands => match std::mem::replace(payload, Payload::None) {
                Payload::Proposed(entries) if entries.first == first => entries,
                _ => unreachable!("no commands were proposed at index {first}"),
            },
        };
        self.writer.append(entries, epoch);
    }

    fn role_changed(&mut self, role: Role, term: Term, leader: Option<NodeId>) {
        let name = match role {
            Role::Follower => "follower",
            Role::PreCandidate => "pre-candidate",
            Role::Candidate => "candidate",
            Role::Leader => "leader",
        };
        let leader_slot = leader.and(leader_slot(&self.core));
        // Futile pre-votes would bury the line that names the cause.
        if leader.is_some()
            || !self
                .cluster
                .as_ref()
                .is_some_and(|it| it.status.is_blocked())
        {
            tracing::info!(term = term.0, leader_slot, "became {name}");
        }
        self.step_down();
        match self.core.term_start().filter(|_| role == Role::Leader) {
            Some(noop) => self.leadership.elected(term, noop, &mut self.dispatcher),
            None => self.leadership.follow(&self.core, &mut self.dispatcher),
        }
    }

    fn step_down(&mut self) {
        if self.leadership.step_down() {
            self.dispatcher.step_down();
        }
    }

    /// Sends a Raft message with its log records or snapshot chunk.
    fn send(&mut self, to: NodeId, message: &Message, input: &Payload) {
        let cluster = cluster::of(&mut self.cluster);
        if !cluster.peers.is_connected(to) {
            return;
        }
        let payload = match message.body {
            Body::Append { previous, run, .. } => {
                let (first, last) = (previous.index.next(), previous.index.plus(run.count.into()));
                match input {
                    Payload::Read(entries) if entries.first == first => entries.slice(first, last),
                    _ => match self.writer.tail().records(first, run.count) {
                        Some(records) => records,
                        None => unreachable!("Raft sends the evicted entry {first}"),
                    },
                }
            }
            Body::SnapshotChunk { offset, .. } => {
                if offset == 0 {
                    self.scrubber
                        .prioritize_snapshot(self.now.ms(), self.writer.log());
                }
                let sender = &mut cluster.snapshot_sender;
                return sender.read(to, *message, &mut self.actions);
            }
            _ => Bytes::new(),
        };
        let body = wire::Body::Raft(message.body, &payload);
        cluster.peers.send(to, message.term, body);
    }

    fn record(&mut self, output: Output) {
        let Some(trace) = &mut self.trace else {
            return;
        };
        let mut entries = Vec::new();
        if let Output::Append { first, count, .. } = output {
            let last = first.plus(count.into()).previous();
            let records = self.writer.tail().held(first, last).map(RunRef::records);
            let records = records.into_iter().flatten();
            entries.extend(records.map(|it| (it.kind, it.term, it.index, it.payload.into())));
        }
        let (role, term) = (self.core.role(), self.core.term());
        trace.push(RaftEvent {
            output,
            role,
            term,
            entries,
        });
    }
}

impl Payload {
    fn take_received(&mut self) -> Vec<u8> {
        match std::mem::replace(self, Self::None) {
            Self::Received(bytes) => bytes,
            _ => unreachable!("the output refers to a message, but none is being handled"),
        }
    }
}

fn log_config(config: &Config, index: LogIndex) {
    let ids = |nodes: &[NodeId]| {
        let ids: Vec<_> = nodes.iter().map(NodeId::to_string).collect();
        ids.join(",")
    };
    let (voters, learners) = (ids(config.voters()), ids(config.learners()));
    let joining = config.replacement().map(|r| tracing::field::display(r.new));
    tracing::info!(%index, %voters, %learners, joining, "membership changed");
}
