//! Passes the events of clients and shards to the checkers.

use ticketing::channels::messages::{ForwardedRequest, FromReplica, LeaderState, ToShard};
use ticketing::locks::{LockReply, SetMessage, key_hash, owner_of};
use ticketing::shard::{Event, Message};
use ticketing_protocol::{Parsed, parse_request};
use ticketing_raftlog::raft::Role;

use super::{Checkers, SentRequest, definite_replies, sets, state_machine_safety};
use crate::clients::ClientView;
use crate::host::{Process, SocketId};
use crate::messages::{Reply, Request, Verdict};
use crate::world::events::Us;

impl Checkers {
    pub fn sent(&mut self, request: Request) {
        self.liveness.requested(self.now_us);
        self.sets.sent(&request);
        if let Some(token) = request.releases() {
            self.release_sent(token);
        }
        if let Some((_, lease_s)) = request.acquires() {
            self.attempts
                .insert((request.name.clone(), lease_s.into()), request.id);
        }
        let (highest_before, arrived_us) = (self.tokens.highest(), Us::MAX);
        self.requests.insert(
            request.id,
            SentRequest {
                request,
                highest_before,
                arrived_us,
            },
        );
    }

    pub fn release_sent(&mut self, token: u64) {
        self.one_holder.release_sent(token);
    }

    /// Called when a shard reads a request's bytes.
    pub fn arrived(
        &mut self,
        node: usize,
        process: &Process,
        shard: usize,
        socket: SocketId,
        bytes: &[u8],
    ) {
        if let Parsed::Frame {
            request: Ok(frame), ..
        } = parse_request(bytes)
            && let Some(sent) = self.requests.get_mut(&frame.request_id())
        {
            sent.arrived_us = self.now_us;
            if !self.clocks_jump {
                self.deadlines
                    .arrived(node, socket, &sent.request, self.now_us / 1_000);
            }
            if let ticketing_protocol::Request::Acquire {
                request_id,
                wait_s: 1..,
                key,
                ..
            } = frame
                && usize::from(owner_of(
                    key_hash(process.key_seed, key),
                    process.shards.len(),
                )) == shard
            {
                self.fifo.arrived(request_id, node, key);
            }
        }
    }

    /// Returns how many acquires are certain to have reached the lock tables before any release that
    /// the event causes.
    pub fn before_shard_event(
        &mut self,
        node: usize,
        process: &Process,
        shard: usize,
        event: &Event<'_>,
    ) -> u64 {
        let arrivals = self.fifo.count();
        match event {
            Event::Message(Message::Shard(message)) => self.shard_message(node, message),
            Event::Message(Message::Replica(message)) => {
                self.replica_message(node, process, shard, message);
                // A parked release may precede acquires that have already arrived.
                return 0;
            }
            _ => {}
        }
        arrivals
    }

    fn shard_message(&mut self, node: usize, message: &ToShard) {
        match message {
            ToShard::Forwarded(forwarded) => {
                for (origin, _, key, request) in forwarded.iter() {
                    if let ForwardedRequest::Acquire { waiter, .. } = request
                        && !waiter.tries_once()
                    {
                        self.fifo.arrived(origin.request_id, node, key);
                    }
                }
            }
            ToShard::SetMessages(messages) => {
                for message in messages {
                    if let SetMessage::Reserve {
                        reservation,
                        key,
                        try_once,
                        ..
                    } = message
                    {
                        let check = self.sets.reserves(node, *reservation);
                        self.check("sets", check);
                        if !try_once {
                            self.fifo.set_arrived((node, *reservation), key);
                        }
                    }
                }
            }
            _ => {}
        }
    }

    fn replica_message(
        &mut self,
        node: usize,
        process: &Process,
        shard: usize,
        message: &FromReplica,
    ) {
        match message {
            FromReplica::Committed(committed) => {
                for record in &committed.records {
                    let record = committed.buffer.record(record.offset);
                    self.leases.applied(node, record.index.0, self.now_us);
                    self.check(
                        "state machine safety",
                        state_machine_safety::applied(node, &record, &self.history),
                    );
                }
            }
            FromReplica::Reset => self.leases.forget(node),
            FromReplica::StateSum { index } => {
                let (shards, sum) = self.state_sums.remove(&(node, index.0)).unwrap_or_default();
                let sum = sum.wrapping_add(process.shards[shard].table().state_sum());
                if shards + 1 < process.shards.len() {
                    self.state_sums.insert((node, index.0), (shards + 1, sum));
                } else {
                    self.check(
                        "state machine safety",
                        state_machine_safety::state(node, index.0, sum, &self.history),
                    );
                }
            }
            _ => {}
        }
    }

    /// Checks the lock table's unsent outputs. `arrivals` comes from `before_shard_event`.
    pub fn after_shard_event(
        &mut self,
        node: usize,
        process: &Process,
        shard: usize,
        arrivals: u64,
    ) {
        let shard = &process.shards[shard];
        let outputs = shard.table_outputs();
        if let LeaderState::Ready(term) = shard.leader_state() {
            outputs
                .proposals
                .payloads()
                .for_each(|payload| self.handoff.proposed(term.0, payload, arrivals));
        }
        for (_, message) in &outputs.set_messages {
            if let SetMessage::Reserved { reservation } = *message {
                let check = self
                    .fifo
                    .set_reserved((node, reservation), shard.table().applied_index());
                self.check("FIFO order", check);
            }
        }
        for (_, reply) in &outputs.replies {
            if let LockReply::Acquired { token, .. } = *reply {
                self.check("sets", sets::acknowledged(process, token, &self.history));
            }
        }
    }

    /// Called when a reply is ready to be written to its socket.
    pub fn replied(&mut self, node: usize, process: &Process, id: u64, verdict: Verdict) {
        self.reached(verdict.description());
        if !matches!(
            verdict,
            Verdict::Moved(_) | Verdict::NoLeader | Verdict::Indeterminate
        ) {
            self.liveness.served(self.now_us);
        }
        let core = process.replica.core();
        let leader = core
            .leader()
            .filter(|_| core.role() != Role::Leader && !self.is_delayed(node));
        self.check(
            "moved",
            self.moved
                .replied(node, &self.logs[node], leader, verdict, self.now_us),
        );
        let check = self.one_reply.replied(id, verdict);
        self.check("one reply", check);
        let check = self
            .deadlines
            .replied(id, verdict, self.now_us / 1_000, self.is_delayed(node));
        self.check("deadlines", check);

        let SentRequest {
            request,
            arrived_us,
            ..
        } = self.requests[&id].clone();
        if let Some(token) = request.releases() {
            self.check(
                "definite replies",
                definite_replies::release(&request.name, token, arrived_us, verdict, &self.history),
            );
            if self.is_maintenance && verdict == Verdict::Indeterminate {
                self.check(
                    "maintenance",
                    Err(format!(
                        "{request} got Indeterminate, although nothing failed"
                    )),
                );
            }
        }
        if let Some((_, lease_s)) = request.acquires() {
            let check =
                self.definite
                    .acquire(&request.name, lease_s.into(), verdict, &self.history);
            self.check("definite replies", check);
            if let Verdict::Acquired { token } = verdict {
                let check =
                    self.tokens
                        .replied(id, &request.name, lease_s.into(), token, &self.history);
                self.check("tokens", check);
                let check = self.fifo.granted(id, token);
                self.check("FIFO order", check);
            }
        }
    }

    pub fn grant_written(&mut self, token: u64) {
        self.lost_grants.replied(token);
    }

    pub fn disconnected(&mut self, socket: SocketId) {
        self.deadlines.disconnected(socket);
    }

    pub fn reply_received(&mut self, reply: Reply) {
        if let Reply::LockReply(id, Verdict::Acquired { token }) = reply {
            let check = self
                .tokens
                .learned(token, self.requests[&id].highest_before);
            self.check("tokens", check);
        }
    }

    pub fn client(&mut self, view: &ClientView) {
        match view {
            ClientView::Holds {
                key,
                token,
                until_us,
            } if !self.clocks_jump => {
                let check = self.one_holder.holds(key, *token, *until_us, self.now_us);
                self.check("one holder", check);
            }
            ClientView::StoppedHolding { key, token } => self.one_holder.releases(key, *token),
            _ => {}
        }
    }
}
