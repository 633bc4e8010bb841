//! Routes the events that occur only in a cluster: peer frames, snapshot transfers and admin
//! commands.
//!
//! - Raft's extensions: [`read_index`], [`snapshot_transfer`] and this node's [`membership`].
//! - Comparing the members: their state [`hashes`], [`settings`] and [`health`].
//! - Giving up leadership: [`stuck_leader`], which compares the members' [`disk_history`].
//! - For operators: [`admin`] commands, the published [`status`], and [`uncertain_tail`].

mod admin;
mod disk_history;
mod formats;
mod hashes;
pub(super) mod health;
mod membership;
mod read_index;
mod settings;
pub(super) mod snapshot_transfer;
mod status;
mod stuck_leader;
mod uncertain_tail;

use std::io;
use std::sync::Arc;

use ticketing_raftlog::admission::Reason;
use ticketing_raftlog::raft::{
    Body, Config, ConfigEntry, Core, EntryId, Extent, ExtentKind, Input, Role, Snapshot, Start,
    Timing,
};
use ticketing_raftlog::{
    CommandFormat, Log, LogIndex, NodeId, Opened, PeersFile, RecordKind, SnapshotMeta,
};

use self::admin::Admin;
use self::hashes::Hashes;
use self::membership::Membership;
use self::read_index::ReadIndex;
use self::settings::Comparison;
use self::snapshot_transfer::{Installed, SnapshotReceiver, SnapshotSender, Stored};
use self::status::StatusPublisher;
use self::stuck_leader::StuckLeader;
use super::raft::Payload;
use super::storage::disk::Op;
use super::storage::restore::Restore;
use super::storage::snapshots::{Written, identify};
use super::{Now, Replica};
use crate::channels::admin::AdminRequest;
use crate::channels::flags::NodeFlags;
use crate::channels::messages::FromReplica;
use crate::disk::disk_error;
use crate::fatal::{Fatal, FatalError};
use crate::metrics::cluster_view::ClusterView;
use crate::peers::wire::Body as WireBody;
use crate::peers::{self, Event, Peers, Quarantine, RaftState, Received};

/// Maximum peer events per turn of the replica, so that a flood cannot starve other work.
const PEER_EVENTS_PER_TURN: usize = 256;

/// The extra parameters that the replica needs in cluster mode.
#[derive(Debug)]
pub struct ClusterSetup {
    /// This node's position in the voter list.
    pub slot: u8,
    /// Parameters of the peer transport.
    pub peers: peers::Setup,
    /// The persisted identities and progress of the other nodes.
    pub file: PeersFile,
    /// The membership configurations recovered from the snapshot and the log.
    pub configs: Vec<ConfigEntry>,
    /// Seed for randomized election timeouts.
    pub seed: u64,
    /// Raft's timeouts.
    pub timing: Timing,
    /// The nodes compare hashes of their lock state at multiples of this log index.
    pub state_hash_every: u64,
    /// How long the members' settings may differ before that is reported.
    pub settings_grace_ms: u64,
    /// [`crate::limits::FIT_TO_LEAD_AFTER_MS`], unless a test shortens it.
    pub fit_to_lead_after_ms: u64,
    /// Where the cluster state is published for the admin server to read.
    pub view: Arc<ClusterView>,
}

/// The components that exist only in cluster mode.
pub(super) struct Cluster {
    pub peers: Peers,
    pub reads: ReadIndex,
    pub snapshot_sender: SnapshotSender,
    pub snapshot_receiver: SnapshotReceiver,
    pub admin: Admin,
    pub hashes: Hashes,
    pub settings: Comparison,
    pub status: StatusPublisher,
    membership: Membership,
    stuck: StuckLeader,
    node_id: NodeId,
    slot: u8,
}

/// Unwraps the components for an event that cannot occur in single mode.
pub(super) fn of(cluster: &mut Option<Cluster>) -> &mut Cluster {
    match cluster {
        Some(cluster) => cluster,
        None => unreachable!("a cluster event occurred in single mode"),
    }
}

impl Cluster {
    /// Creates the components, and the Raft core of a cluster member.
    pub(super) fn start(
        now: Now,
        setup: ClusterSetup,
        opened: &Opened,
    ) -> Result<(Core, Self), FatalError> {
        let (log, node_id) = (&opened.log, opened.identity.node_id);
        let mut snapshot_sender = SnapshotSender::default();
        let mut snapshot = None;
        if let Some(reader) = &opened.snapshot {
            let failed = |error| disk_error(&error, "opening a snapshot");
            let file = log.fs().open(reader.path()).map_err(failed)?;
            let newest = identify(&file, reader.meta().last()).map_err(failed)?;
            snapshot_sender.add(newest, file);
            snapshot = Some(newest);
        }
        let start = Start {
            node_id,
            hard_state: opened.hard_state,
            uncertain_term: opened.store.state().uncertain_term,
            known_commit: opened.store.state().known_commit,
            ceiling: opened.store.state().ceiling,
            exclusion: opened.store.state().exclusion,
            base: EntryId {
                term: log.index().base_term(),
                index: log.index().base(),
            },
            extents: extents(log),
            snapshot,
            configs: setup.configs,
            timing: setup.timing,
            seed: setup.seed,
        };
        let mut core = Core::new(start).map_err(|error| Fatal::Corrupt.error(error))?;
        // A new core has no role to give up, so these have no outputs.
        let up_to = core.last_index();
        for input in [Input::Quarantine { active: true }, Input::Evicted { up_to }] {
            core.step(input, &mut Vec::new());
        }
        let data_dir = setup.peers.data_dir.clone();
        let mut cluster = Self {
            peers: Peers::new(
                now.us,
                setup.peers,
                raft_state(&core, opened.store.state().command_format),
                setup.file,
                log.reserve(),
            ),
            reads: ReadIndex::default(),
            snapshot_sender,
            snapshot_receiver: SnapshotReceiver::default(),
            admin: Admin::default(),
            stuck: StuckLeader::default(),
            hashes: Hashes::default(),
            settings: Comparison::new(setup.settings_grace_ms),
            membership: Membership::new(
                node_id,
                log.fs().clone(),
                data_dir,
                &core,
                setup.fit_to_lead_after_ms,
            ),
            status: StatusPublisher::new(setup.view, &opened.identity, setup.slot),
            node_id,
            slot: setup.slot,
        };
        // The node may have stopped between installing the snapshot and saving the peers file.
        if let Some(reader) = &opened.snapshot {
            cluster.peers.record_removed(reader.removed());
        }
        Ok((core, cluster))
    }

    pub(super) fn next_deadline_ms(&self) -> Option<u64> {
        let deadlines = [
            self.peers.next_deadline_ms(),
            self.snapshot_receiver.next_deadline_ms(),
            self.membership.next_deadline_ms(),
        ];
        deadlines.into_iter().flatten().min()
    }

    pub(super) fn is_willing_to_lead(&self, flags: &NodeFlags) -> bool {
        self.membership.is_serving() && !self.admin.is_drained() && !flags.shutdown_requested()
    }

    fn broadcast(&mut self, core: &Core, body: WireBody<'_>) {
        for member in core.config().config.members() {
            self.peers.send(member, core.term(), body);
        }
    }
}

impl Replica {
    /// Handles queued peer events, then the timers that feed Raft.
    pub(super) fn receive_from_peers(&mut self) -> Result<(), FatalError> {
        let Some(cluster) = &mut self.cluster else {
            return Ok(());
        };
        cluster.peers.tick(self.now.us);
        self.update_quarantine()?;
        for handled in 1..=PEER_EVENTS_PER_TURN {
            let Some(event) = of(&mut self.cluster).peers.next_event() else {
                break;
            };
            self.handle_peer_event(event)?;
            if handled == PEER_EVENTS_PER_TURN {
                self.doorbell.ring();
            }
        }
        let (now_ms, cluster) = (self.now.ms(), of(&mut self.cluster));
        let fit =
            cluster.membership.is_fit_to_lead(now_ms) && cluster.is_willing_to_lead(&self.flags);
        let drains = self.leadership.is_ready() && cluster.admin.is_drained();
        let transfers = drains && cluster.admin.should_transfer(now_ms);
        let retry = cluster.snapshot_receiver.tick(now_ms);
        self.step(retry)?;
        self.step(Input::FitToLead { fit })?;
        let transfers = transfers && self.check_transfer(None).is_ok();
        self.step(transfers.then_some(Input::Transfer { to: None }))?;
        // Loop, because Raft can refuse a transfer immediately, and the shards must then be notified.
        while self.writer.is_open()
            && let Some(input) = self
                .shutdown
                .transfer(now_ms, &self.core, &mut self.dispatcher)
        {
            self.step(input)?;
        }
        Ok(())
    }

    /// Passes the state at the end of a turn to the components that depend on it.
    pub(super) fn maintain_cluster(&mut self) -> Result<(), FatalError> {
        let Some(cluster) = &mut self.cluster else {
            return Ok(());
        };
        let (now_ms, core) = (self.now.ms(), &self.core);
        cluster
            .peers
            .set_raft_state(raft_state(core, self.writer.command_format()));
        for (term, offset) in self.dispatcher.token_offsets.iter() {
            cluster.peers.record_token_offset(term, offset);
        }
        while let Some(op) = cluster.peers.poll_disk_op() {
            self.actions.start(Op::Peers(op));
        }
        cluster.snapshot_sender.close_unused(core);
        cluster
            .membership
            .tick(now_ms, core.role() == Role::Leader)?;
        if self.restore.is_done() {
            if let Some(topology) = cluster.status.poll_topology(core, &cluster.peers) {
                self.dispatcher
                    .broadcast(|| FromReplica::Topology(topology.clone().into()));
            }
            cluster.reads.reply(&mut self.dispatcher);
            cluster.membership.open_port_if_voter(now_ms, &self.flags);
        }
        let is_ready = self.leadership.is_ready();
        let members = (&cluster.peers, &self.health, &cluster.settings);
        if cluster.status.publish(self.now, core, is_ready, members) {
            // A new leader has yet to rank its successors.
            self.health.hasten();
            // The response to diverged lock state depends on which node is the leader.
            self.compare_hashes()?;
        }
        Ok(())
    }

    fn handle_peer_event(&mut self, event: Event) -> Result<(), FatalError> {
        match event {
            Event::Connected(peer) => {
                tracing::info!(%peer, "peer connected");
                self.review_formats();
                self.send_commit_ages([peer]);
                self.step(Input::PeerConnected { peer })?;
                if self.is_ready() {
                    self.send_frame(peer, WireBody::Ready);
                }
            }
            Event::Lost(peer) => {
                tracing::info!(%peer, "peer disconnected");
                self.step(Input::PeerLost { peer })?;
            }
            Event::Refused(peer) => self.step(Input::PeerRefused { peer })?,
            Event::Frame(from, received) => self.handle_frame(from, received)?,
            Event::Receiving(peer) => self.step(Input::Receiving { peer })?,
            Event::Rejected => {
                let cluster = of(&mut self.cluster);
                cluster.membership.check_refusals(&cluster.peers)?;
            }
        }
        Ok(())
    }

    fn handle_frame(&mut self, from: NodeId, received: Received) -> Result<(), FatalError> {
        let cluster = of(&mut self.cluster);
        match received {
            Received::Raft { message, bytes } => {
                if let Body::Matched { up_to } = message.body
                    && self.leadership.term() == Some(message.term)
                {
                    let commit = self.core.commit();
                    cluster
                        .peers
                        .acknowledged(from, message.term, up_to, commit);
                }
                let payload = Payload::Received(bytes);
                self.step_with(Input::Received { from, message }, payload)?;
            }
            Received::Ready { term } => {
                self.leadership
                    .leader_ready(term, &self.core, &mut self.dispatcher);
            }
            Received::Release { number, token, key } => {
                if self.is_ready() {
                    let (shard, peer) = (self.dispatcher.shard_of(&key), from);
                    self.dispatcher.send_to(
                        shard,
                        FromReplica::PeerRelease {
                            peer,
                            number,
                            key,
                            token,
                        },
                    );
                }
            }
            Received::ReleaseReply { number } => {
                self.dispatcher
                    .broadcast(|| FromReplica::OrphanDone { token: number });
            }
            Received::CommitAges(ages) => self.lease_clock.learn(&ages, self.now),
            Received::StateHash { index, hash } => {
                cluster.hashes.record(from, index, hash);
                self.compare_hashes()?;
            }
        }
        Ok(())
    }

    fn update_quarantine(&mut self) -> Result<(), FatalError> {
        let quarantine = of(&mut self.cluster).peers.quarantine();
        let active = quarantine.is_some();
        self.step(Input::Quarantine { active })?;
        // A replaced node disconnects its clients, so that they look for its successor.
        let is_replaced = matches!(quarantine, Some(Quarantine::Refused(_, Reason::Replaced)));
        if is_replaced != self.flags.suspended() {
            self.flags.set_suspended(is_replaced);
            self.leadership.follow(&self.core, &mut self.dispatcher);
        }
        Ok(())
    }

    pub(super) fn send_frame(&mut self, to: NodeId, body: WireBody<'_>) {
        if let Some(cluster) = &mut self.cluster {
            cluster.peers.send(to, self.core.term(), body);
        }
    }

    /// Announces to peers and local clients that this leader is ready.
    pub(super) fn announce_ready(&mut self) {
        if let Some(cluster) = &mut self.cluster {
            cluster.broadcast(&self.core, WireBody::Ready);
            self.dispatcher.broadcast(|| FromReplica::LeaderReady {
                term: self.core.term(),
                slot: cluster.slot,
            });
        }
    }

    pub(super) fn request_release(&mut self, key: &[u8], token: u64) {
        if let Some(leader) = self.core.leader() {
            let number = token;
            self.send_frame(leader, WireBody::Release { number, token, key });
        }
    }

    pub(super) fn reply_to_release(&mut self, peer: NodeId, number: u64) {
        self.send_frame(peer, WireBody::ReleaseReply { number });
    }

    pub(super) fn config_committed(&mut self, config: Config) -> Result<(), FatalError> {
        let Some(cluster) = &mut self.cluster else {
            return Ok(());
        };
        let is_leader = self.leadership.term().is_some();
        cluster
            .membership
            .config_committed(config, is_leader, &mut cluster.peers)
    }

    pub(super) fn handle_admin(&mut self, request: AdminRequest) -> Result<(), FatalError> {
        if let Err(reason) = self.check_transfer_by(&request.command) {
            request.done(admin::later(reason));
            return Ok(());
        }
        match &mut self.cluster {
            None => request.done(admin::refused(admin::SINGLE_MODE)),
            Some(_) if !self.writer.is_open() => {
                request.done(admin::later("the node is shutting down"))
            }
            Some(cluster) => {
                let input =
                    cluster
                        .admin
                        .begin(request, &self.core, &mut cluster.peers, &self.health);
                self.step(input)?;
                // If Raft had refused a membership change, the step above would have replied. So a
                // change that is still unanswered was accepted.
                of(&mut self.cluster).admin.change_ended(None, &self.core);
            }
        }
        Ok(())
    }

    /// Adds one shard's part of the state hash at `index`. Once every shard has reported, sends the
    /// combined hash to the peers.
    pub(super) fn add_state_sum(&mut self, index: LogIndex, sum: u128) -> Result<(), FatalError> {
        let cluster = of(&mut self.cluster);
        let Some(hash) = cluster.hashes.shard(index, sum, self.dispatcher.shards()) else {
            return Ok(());
        };
        cluster.hashes.record(cluster.node_id, index, hash);
        cluster.broadcast(&self.core, WireBody::StateHash { index, hash });
        self.compare_hashes()
    }

    fn compare_hashes(&mut self) -> Result<(), FatalError> {
        let cluster = of(&mut self.cluster);
        let checked = cluster.hashes.check(cluster.node_id, &self.core);
        let input = checked.map_err(|reason| cluster.membership.retire(Fatal::Diverged, reason))?;
        self.step(input)
    }

    /// Compacts the log after a local snapshot has been written.
    pub(super) fn compact(&mut self, written: Written) -> Result<(), FatalError> {
        let (meta, log) = (written.meta, self.writer.log_mut());
        self.scrubber.snapshot_replaced(meta.last());
        let Some(cluster) = &mut self.cluster else {
            log.recycle(&meta);
            return Ok(());
        };
        let needed = self.core.needed_from();
        let index = written.retention.compaction_index(log, meta.index, needed);
        if let Some(term) = self.core.term_at(index)
            && index > log.index().base()
        {
            log.recycle(&SnapshotMeta {
                index,
                term,
                ..meta
            });
        }
        let first_index = log.index().base().next();
        let snapshot = written.snapshot;
        cluster.snapshot_sender.add(snapshot, written.file);
        self.step(Input::Compacted {
            snapshot,
            first_index,
        })
    }

    pub(super) fn chunk_stored(&mut self, stored: Stored) -> Result<(), FatalError> {
        let (snapshot, cluster) = (stored.snapshot, of(&mut self.cluster));
        match cluster.snapshot_receiver.stored(stored, &mut self.actions) {
            Ok(input) => self.step(input),
            Err(error) => self.abort_transfer(snapshot, &error),
        }
    }

    /// Completes the installation of the leader's snapshot, and starts loading it into the shards.
    pub(super) fn installed(
        &mut self,
        snapshot: Snapshot,
        result: io::Result<Option<Box<Installed>>>,
    ) -> Result<(), FatalError> {
        let Installed { reader, file } = match result {
            Ok(Some(installed)) => *installed,
            Ok(None) => {
                let (index, valid) = (snapshot.last.index, false);
                tracing::warn!(%index, "the received snapshot failed validation; requesting it again");
                return self.step(Input::SnapshotInstalled { snapshot, valid });
            }
            Err(error) => return self.abort_transfer(snapshot, &error),
        };
        let cluster = of(&mut self.cluster);
        cluster.snapshot_sender.add(snapshot, file);
        cluster.peers.record_removed(reader.removed());
        cluster.hashes.forget();
        self.snapshots.forget();
        self.scrubber.snapshot_replaced(snapshot.last);
        self.dispatcher.reset(snapshot.last);
        self.dispatcher.token_offsets.add_snapshot(&reader);
        self.restore = Restore::new(Some(reader));
        self.step(Input::SnapshotInstalled {
            snapshot,
            valid: true,
        })
    }

    fn abort_transfer(&mut self, snapshot: Snapshot, error: &io::Error) -> Result<(), FatalError> {
        let receiver = &mut of(&mut self.cluster).snapshot_receiver;
        receiver.failed(self.now.ms(), snapshot, error)?;
        // A local snapshot that is freeing space needs the reserve, and restores it afterward.
        if !self.is_freeing_space() {
            self.actions.start(Op::RestoreReserve(self.log().reserve()));
        }
        Ok(())
    }
}

fn raft_state(core: &Core, command_format: CommandFormat) -> RaftState {
    let entry = |index| EntryId {
        term: core.term_at(index).unwrap_or_default(),
        index,
    };
    RaftState {
        command_format,
        config: core.config().config,
        is_leader: core.role() == Role::Leader,
        term: core.term(),
        last: entry(core.last_index()),
        tail_uncertain: core.is_tail_uncertain(),
        durable_commit: entry(core.commit().min(core.persisted())),
    }
}

/// Summarizes the log as extents: consecutive entries with the same term and kind.
fn extents(log: &Log) -> Vec<Extent> {
    let mut extents: Vec<Extent> = Vec::new();

    for location in log.batches() {
        // Never merge entries from different batches into one extent, so that extents stay small.
        let mut in_batch = false;
        for record in location.entries() {
            let kind = match record.kind {
                RecordKind::Noop => ExtentKind::Noop,
                RecordKind::Config => ExtentKind::Config,
                _ => ExtentKind::Commands,
            };
            let bytes = record.encoded_len() as u64;
            match extents.last_mut() {
                Some(last)
                    if in_batch
                        && kind == ExtentKind::Commands
                        && last.kind == kind
                        && last.term == record.term =>
                {
                    last.last_index = record.index;
                    last.bytes += bytes;
                }
                _ => extents.push(Extent {
                    last_index: record.index,
                    term: record.term,
                    bytes,
                    kind,
                }),
            }
            in_batch = true;
        }
    }
    extents
}
