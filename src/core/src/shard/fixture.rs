//! A shard that tests drive through its channels and one client connection.

use std::sync::Arc;

use ticketing_protocol::request::Request;
use ticketing_raftlog::{LogIndex, Term};

use super::*;
use crate::channels::messages::LeaderState::Ready;
use crate::channels::messages::{Committed, IndexedCommands, ToReplica};
use crate::channels::{Doorbell, Receiver, channel};
use crate::locks::{Command, Proposer, TableLimits};

/// The only shard of a cluster's leader. `a` is held with token 1, and `b` with token 2.
pub(super) struct Fixture {
    pub shard: Shard,
    pub now_ms: u64,
    pub client: ConnectionId,
    pub replica: Receiver<ToReplica>,
}

impl Fixture {
    pub(super) fn with(adjust: fn(&mut ShardLimits)) -> Self {
        let doorbell = Doorbell::new();
        let (to_shard, from_shards) = channel(1, &doorbell);
        let (to_replica, replica) = channel(16, &doorbell);
        let mut setup = Setup {
            id: 0,
            unix_ms: || 0,
            key_seed: 0,
            is_cluster: true,
            cluster_id: [0; 16],
            start: Start::Recovered,
            table: TableLimits::default(),
            limits: ShardLimits::default(),
            from_shards,
            from_replica: channel(1, &doorbell).1,
            to_shards: vec![to_shard],
            to_replica,
            to_snapshot: channel(1, &doorbell).0,
            doorbell,
            counters: Arc::default(),
            flags: Arc::default(),
        };
        adjust(&mut setup.limits);
        let mut shard = Shard::new(setup, 0);
        assert!(shard.admit_connection());
        let mut f = Self {
            client: shard.connect(0, None, Login::default()),
            shard,
            now_ms: 0,
            replica,
        };
        f.commit(&encode(grant(b"a")), Proposer::Foreign);
        f.commit(&encode(grant(b"b")), Proposer::Foreign);
        f.lead(Ready(Term(1)));
        f
    }

    pub(super) fn handle(&mut self, event: Event<'_>) {
        assert_eq!(self.shard.handle(self.now_ms * 1_000, event), Ok(()));
    }

    pub(super) fn send(&mut self, message: FromReplica) {
        self.handle(Event::Message(Message::Replica(message)));
    }

    pub(super) fn lead(&mut self, state: LeaderState) {
        self.send(FromReplica::LeaderState(state));
    }

    pub(super) fn commit(&mut self, payload: &[u8], proposer: Proposer) {
        let index = LogIndex(self.shard.table().applied_token() + 1);
        let mut commands = IndexedCommands::default();
        commands.push(index, payload);
        self.send(FromReplica::Committed(Committed {
            commands,
            own: proposer == Proposer::Own,
            token_offset: 0,
            since_us: 0,
        }));
    }

    pub(super) fn request(&mut self, request: Request<'_>) {
        let mut bytes = Vec::new();
        request.encode(&mut bytes);
        self.handle(Event::Bytes(self.client, &bytes));
    }

    /// Ends the turn and returns the messages sent to the replica.
    pub(super) fn tick(&mut self) -> Vec<ToReplica> {
        self.shard.tick(self.now_ms * 1_000);
        std::iter::from_fn(|| self.replica.try_recv()).collect()
    }

    #[track_caller]
    pub(super) fn proposal(&mut self) -> Vec<u8> {
        match &self.tick()[..] {
            [ToReplica::Proposals { proposals, .. }] if proposals.count == 1 => {
                proposals.payloads().flatten().copied().collect()
            }
            other => panic!("expected one proposal, got {other:?}"),
        }
    }
}

/// A shard whose next turn sends a grant. Reading pauses as soon as a write is blocked.
pub fn about_to_grant() -> (Shard, ConnectionId, Receiver<ToReplica>) {
    let mut f = Fixture::with(|limits| limits.output_bytes = 1);
    f.request(acquire(7, b"c"));
    let grant = f.proposal();
    f.commit(&grant, Proposer::Own);
    (f.shard, f.client, f.replica)
}

pub(super) fn encode(command: Command<'_>) -> Vec<u8> {
    let mut payload = Vec::new();
    command.encode(&mut payload);
    payload
}

pub(super) fn grant(key: &[u8]) -> Command<'_> {
    let lease_ms = 60_000;
    Command::Grant {
        key,
        lease_ms,
        attempt: None,
        max_holders: Default::default(),
        credential: 0,
    }
}

pub(super) fn acquire(request_id: u64, key: &[u8]) -> Request<'_> {
    Request::Acquire {
        request_id,
        wait_s: 9,
        lease_s: 60,
        key,
    }
}
