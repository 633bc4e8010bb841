//! Connects a node's components and starts their executors.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::task::Waker;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use ticketing_core::channels::flags::NodeFlags;
use ticketing_core::channels::messages::{FromReplica, SnapshotChunk, ToReplica, ToShard};
use ticketing_core::channels::{Doorbell, Receiver, Sender, channel};
use ticketing_core::fatal::Fatal;
use ticketing_core::limits::{RECENT_BYTES, RECENT_BYTES_SINGLE, STATE_HASH_EVERY};
use ticketing_core::locks::TableLimits;
use ticketing_core::metrics::cluster_view::{ClusterState, ClusterView};
use ticketing_core::metrics::counters::{ReplicaCounters, ShardCounters};
use ticketing_core::peers;
use ticketing_core::replica::{
    self, ClusterSetup, DroppedWriteLimits, ScrubPolicy, SnapshotPolicy,
};
use ticketing_core::rooms::RoomLimits;
use ticketing_core::shard::{self, ShardLimits, Start};
use ticketing_protocol::handshake::{Mode, cluster_fingerprint};
use ticketing_raftlog::{Identity, Opened};

use super::exit::exit;
use super::open::{Member, Recovered};
use super::peer_transport::TransportSetup;
use super::random::{random_id, secret_seed};
use super::secrets::Secrets;
use crate::admin::{AuditLog, Channels, CommandHandler, NodeView, Shards};
use crate::config::{Config, Placement};
use crate::limits::{
    RESUME_GRACE_MS_DEFAULT, RESUME_GRACE_MS_SINGLE, SHARD_CHANNEL_MESSAGES,
    SNAPSHOT_CHUNKS_WAITING,
};
use crate::runtime::{self, Clock, Executor, Ring};
use crate::security::capacity::Capacity;
use crate::security::handshake::HandshakeConfig;
use crate::server::preflight;
use crate::server::watchdog::{ExecutorProbe, Running};

/// Capacity of the channel from the shards to the replica. Each message holds a turn's proposals.
const PROPOSAL_MESSAGES: usize = 64;
/// Capacity of the channel from the replica to a shard.
const COMMITTED_MESSAGES_WAITING: usize = 64;

/// A node's channels and counters, before they move to the executors.
pub(super) struct Wiring {
    clock: Clock,
    key_seed: u64,
    shards: Vec<ShardWiring>,
    to_shards: Vec<Sender<ToShard>>,
    commits: Vec<Sender<FromReplica>>,
    pub(super) replica_doorbell: Arc<Doorbell>,
    to_replica: Sender<ToReplica>,
    from_shards: Receiver<ToReplica>,
    to_snapshot: Sender<SnapshotChunk>,
    snapshot_chunks: Receiver<SnapshotChunk>,
    replica_counters: Arc<ReplicaCounters>,
    cluster_view: Arc<ClusterView>,
    listen: SocketAddr,
    flags: Arc<NodeFlags>,
    secrets: Secrets,
}

struct ShardWiring {
    doorbell: Arc<Doorbell>,
    from_shards: Receiver<ToShard>,
    from_replica: Receiver<FromReplica>,
    counters: Arc<ShardCounters>,
}

impl Wiring {
    pub(super) fn new(
        config: &Config,
        listen: SocketAddr,
        flags: &Arc<NodeFlags>,
        secrets: &Secrets,
    ) -> Self {
        let replica_doorbell = Doorbell::new();
        let (to_replica, from_shards) = channel(PROPOSAL_MESSAGES, &replica_doorbell);
        let (to_snapshot, snapshot_chunks) = channel(SNAPSHOT_CHUNKS_WAITING, &replica_doorbell);
        let mut wiring = Self {
            to_snapshot,
            snapshot_chunks,
            clock: Clock::start(),
            key_seed: secret_seed(),
            shards: Vec::new(),
            to_shards: Vec::new(),
            commits: Vec::new(),
            replica_doorbell,
            to_replica,
            from_shards,
            replica_counters: Arc::new(ReplicaCounters::new(usize::from(config.shards))),
            cluster_view: Arc::default(),
            listen,
            flags: Arc::clone(flags),
            secrets: secrets.clone(),
        };
        for _ in 0..config.shards {
            let doorbell = Doorbell::new();
            let (to_shard, from_shards) = channel(SHARD_CHANNEL_MESSAGES, &doorbell);
            let (commits, from_replica) = channel(COMMITTED_MESSAGES_WAITING, &doorbell);
            wiring.to_shards.push(to_shard);
            wiring.commits.push(commits);
            wiring.shards.push(ShardWiring {
                doorbell,
                from_shards,
                from_replica,
                counters: Arc::default(),
            });
        }
        wiring
    }

    pub(super) fn view(
        &self,
        config: &Config,
        identity: &Identity,
        placement: Placement,
    ) -> NodeView {
        if let Some(cluster) = &config.cluster {
            // The admin server replies before the replica first publishes its state.
            let cluster_id = identity.cluster_id;
            let state = ClusterState {
                cluster_id: cluster_id.to_string(),
                fingerprint: hex::encode(cluster_fingerprint(&cluster_id.0)),
                slot: cluster.slot,
                ..ClusterState::default()
            };
            self.cluster_view.set(0, state);
        }
        NodeView::new(
            identity.node_id,
            config.durability,
            self.shards
                .iter()
                .map(|shard| Arc::clone(&shard.counters))
                .collect(),
            Arc::clone(&self.replica_counters),
            config
                .cluster
                .as_ref()
                .map(|_| Arc::clone(&self.cluster_view)),
        )
        .with(
            Channels {
                to_shards: self.to_shards.clone(),
                committed: self.commits.clone(),
                to_replica: self.to_replica.clone(),
            },
            self.secrets.status.clone(),
            self.secrets.credentials.clone(),
            placement,
        )
    }

    /// Builds the handler for admin commands. It is needed even if no admin token is configured,
    /// because a config reload may add a token.
    pub(super) fn command_handler(&self, config: &Config) -> CommandHandler {
        CommandHandler {
            to_replica: self.to_replica.clone(),
            shards: self.shards_handle(config),
            tokens: self.secrets.admin_tokens.clone(),
            audit: AuditLog::start(
                &config.data_dir,
                config.raft.disk_timeout_ms,
                self.replica_counters.audit_calls.clone(),
            )
            .unwrap_or_else(|error| exit(Fatal::Executor, error)),
        }
    }

    fn shards_handle(&self, config: &Config) -> Shards {
        Shards {
            to_shards: self.to_shards.clone(),
            key_seed: self.key_seed,
            cluster: config
                .cluster
                .as_ref()
                .map(|_| Arc::clone(&self.cluster_view)),
        }
    }

    pub(super) fn doorbells(&self) -> Vec<Arc<Doorbell>> {
        self.shards
            .iter()
            .map(|shard| Arc::clone(&shard.doorbell))
            .chain([Arc::clone(&self.replica_doorbell)])
            .collect()
    }

    pub(super) fn start(
        self,
        config: &Config,
        recovered: Recovered,
        transport: Option<TransportSetup>,
        placement: &Placement,
    ) -> (JoinHandle<()>, Vec<Executor>, Vec<ExecutorProbe>) {
        let gate = gate(config, &self.secrets, &recovered.opened);
        let cluster = self.cluster_setup(config, &recovered.opened, recovered.member);

        let cluster_id = recovered.opened.identity.cluster_id.0;
        let start = Start::of(&recovered.opened.recovery);
        self.replica_counters
            .memory_limit_bytes
            .set(config.memory.limit_bytes);
        let is_volatile = super::storage::warn_if_volatile(&config.data_dir);
        self.replica_counters
            .storage_volatile
            .set(is_volatile.into());
        let consensus = replica::Setup {
            opened: recovered.opened,
            key_seed: self.key_seed,
            durability: config.durability,
            doorbell: Arc::clone(&self.replica_doorbell),
            from_shards: self.from_shards,
            cache_bytes: match cluster {
                Some(_) => RECENT_BYTES,
                None => RECENT_BYTES_SINGLE,
            },
            snapshots: SnapshotPolicy {
                log_bytes: config.log.snapshot_log_bytes,
                log_entries: config.log.snapshot_log_entries,
                catch_up_bytes: config.log.catch_up_bytes,
            },
            scrub: ScrubPolicy {
                interval_ms: config.log.scrub_interval_ms,
                bytes_per_second: config.log.scrub_bytes_per_second,
            },
            disk_timeout_ms: config.raft.disk_timeout_ms,
            dropped_write_limits: DroppedWriteLimits {
                lease_ms: config.limits.dropped_write_lease_ms,
                ..DroppedWriteLimits::DEFAULT
            },
            snapshot_chunks: self.snapshot_chunks,
            to_shards: self.commits,
            counters: Arc::clone(&self.replica_counters),
            flags: Arc::clone(&self.flags),
            cluster,
        };
        let clock = self.clock;
        let replica = super::replica_driver::create(consensus, clock);
        let doorbell = Arc::clone(&self.replica_doorbell);
        let calls = self.replica_counters.executor_calls.clone();
        let mut cpus = placement.executors.iter().map(|it| it.cpu);
        let (thread, cpu) = (thread::Builder::new().name("consensus".into()), cpus.next());
        let (starting, started) = mpsc::channel::<()>();
        let running = Arc::new(Running);
        let consensus_running = Arc::downgrade(&running);
        let consensus = thread.spawn(move || {
            calls.attach();
            let ring = Ring::new(cpu).unwrap_or_else(|error| cannot_start(&error));
            drop(starting);
            super::replica_driver::run(replica, ring, doorbell, clock, transport);
            drop(running);
        });
        let consensus = consensus.unwrap_or_else(|error| cannot_start(&error));
        // Otherwise the watchdog would report a wait for locked memory as a stall.
        let _ = started.recv();
        let mut probes = vec![ExecutorProbe::new(
            "consensus",
            Waker::noop(),
            self.replica_doorbell,
            self.replica_counters,
            consensus_running,
        )];
        let mut shards = Vec::new();
        for (id, part) in self.shards.into_iter().enumerate() {
            let name = format!("shard-{id}");
            let (mut table, mut limits) = (table_limits(config), shard_limits(config));
            config.memory.scale(&mut table, &mut limits);
            let setup = shard::Setup {
                id: u16::try_from(id).unwrap_or(u16::MAX),
                unix_ms: runtime::unix_ms,
                key_seed: self.key_seed,
                is_cluster: config.cluster.is_some(),
                cluster_id,
                start,
                table,
                limits,
                doorbell: Arc::clone(&part.doorbell),
                from_shards: part.from_shards,
                from_replica: part.from_replica,
                to_shards: self.to_shards.clone(),
                to_replica: self.to_replica.clone(),
                to_snapshot: self.to_snapshot.clone(),
                counters: Arc::clone(&part.counters),
                flags: Arc::clone(&self.flags),
            };
            let (listen, gate, memory) = (self.listen, gate.clone(), config.memory);
            let running = Arc::new(Running);
            let shard_running = Arc::downgrade(&running);
            let main = move || async move {
                super::shard_driver::run(setup, clock, listen, gate, memory).await;
                drop(running);
            };
            let shard = Executor::spawn(&name, cpus.next(), memory.ring_depth_max(), main)
                .unwrap_or_else(|error| cannot_start(&error));
            probes.push(ExecutorProbe::new(
                &name,
                shard.waker(),
                part.doorbell,
                part.counters,
                shard_running,
            ));
            shards.push(shard);
        }
        (consensus, shards, probes)
    }

    /// Builds the cluster settings for the replica; `None` for a standalone node.
    fn cluster_setup(
        &self,
        config: &Config,
        opened: &Opened,
        member: Option<Member>,
    ) -> Option<ClusterSetup> {
        let (cluster, member) = (config.cluster.as_ref()?, member?);
        Some(ClusterSetup {
            slot: cluster.slot,
            peers: peers::Setup {
                cluster_id: opened.identity.cluster_id,
                node_id: opened.identity.node_id,
                slot: Some(cluster.slot),
                incarnation: member.incarnation,
                starts: opened.store.state().starts,
                process: member.process,
                start_history: opened.store.state().start_history,
                advertised: cluster.advertised.clone(),
                client_address: cluster.client_address(config),
                dial: cluster.addresses.clone(),
                data_dir: config.data_dir.clone(),
                tokens: self.secrets.peer_tokens.clone(),
                profile: self.secrets.profile.clone(),
                fs: opened.log.fs().clone(),
                nonce_seed: random_id(),
                doorbell: Arc::clone(&self.replica_doorbell),
            },
            state_hash_every: STATE_HASH_EVERY,
            settings_grace_ms: config.raft.settings_grace_ms,
            fit_to_lead_after_ms: config.raft.fit_to_lead_after_ms,
            file: member.peers,
            configs: member.configs,
            seed: secret_seed(),
            timing: config.raft.timing(),
            view: Arc::clone(&self.cluster_view),
        })
    }
}

fn gate(config: &Config, secrets: &Secrets, opened: &Opened) -> HandshakeConfig {
    let deadline = Duration::from_millis(u64::from(config.limits.handshake_ms));
    let single = HandshakeConfig::single(
        secrets.credentials.clone(),
        Capacity::new(
            config.memory.connections(),
            config.limits.unauthenticated_connections,
        ),
        deadline,
        secrets.client_tls.clone(),
    );
    match &config.cluster {
        None => single,
        Some(cluster) => HandshakeConfig {
            fingerprint: cluster_fingerprint(&opened.identity.cluster_id.0),
            mode: Mode::Cluster,
            slot: cluster.slot,
            ..single
        },
    }
}

fn cannot_start(error: &io::Error) -> ! {
    exit(
        Fatal::Environment,
        preflight::explain_executor_failure(error),
    )
}

fn shard_limits(config: &Config) -> ShardLimits {
    let grace_ms = match config.cluster {
        Some(_) => RESUME_GRACE_MS_DEFAULT,
        None => RESUME_GRACE_MS_SINGLE,
    };
    ShardLimits {
        in_flight: config.limits.requests_in_flight,
        queue_delay_ms: config.limits.queue_delay_ms,
        output_bytes: config.limits.output_bytes,
        resume_grace_ms: config.limits.resume_grace_ms.unwrap_or(grace_ms),
        silence_ms: config.limits.client_silence_ms,
        backlog_wait_ms: config.limits.backlog_wait_ms,
        stalled_write_ms: config.limits.stalled_write_ms,
        shutdown_timeout_ms: config.limits.shutdown_timeout_ms,
        rooms: RoomLimits {
            presence_ms: config.limits.room_presence_ms,
            first_presence_ms: config.limits.room_first_presence_ms,
            ..RoomLimits::DEFAULT
        },
        ..ShardLimits::default()
    }
}

fn table_limits(config: &Config) -> TableLimits {
    TableLimits {
        waiters_per_key: config.limits.waiters_per_key as usize,
        origin_seed: secret_seed(),
        ..TableLimits::default()
    }
}

#[cfg(test)]
mod tests {
    use ticketing_raftlog::{ClusterId, LogIndex, Mode, NodeId};

    use super::*;
    use crate::server::secrets::tests::{write_config, write_tokens};

    /// A rolling restart checks the slot in the first status that it gets.
    #[test]
    fn a_starting_node_reports_its_own_slot() {
        let dir = tempfile::tempdir().unwrap();
        write_tokens(dir.path(), "a");
        let lines = "listen = '127.0.0.1:5225'\nclient_token_file = 'client.token'";
        let mut config =
            Config::from_file(&write_config(dir.path(), lines, "10.0.0.1:6225")).unwrap();
        config.cluster.as_mut().unwrap().slot = 2;
        let identity = Identity {
            mode: Mode::Cluster,
            cluster_id: ClusterId([1; 16]),
            node_id: NodeId([2; 16]),
            first_index: LogIndex(1),
            created_unix_s: 0,
        };
        let secrets = Secrets::of(&config, identity.cluster_id);
        let wiring = Wiring::new(
            &config,
            config.listen.numeric().unwrap(),
            &Arc::default(),
            &secrets,
        );
        let status = wiring
            .view(&config, &identity, Placement::default())
            .status();
        assert_eq!(status.cluster.unwrap().slot, 2);
    }
}
