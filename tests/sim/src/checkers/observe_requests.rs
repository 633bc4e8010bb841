//! Passes the events of clients and shards to the checkers.

use ticketing_client::sans_io::Grant;
use ticketing_core::channels::messages::{FromReplica, LeaderState, Routed, ToShard};
use ticketing_core::locks::{KeySet, LockReply, Origin, SetMessage, Waiter, key_hash, shard_of};
use ticketing_core::shard::{Event, Message};
use ticketing_raftlog::raft::Role;

use super::sequence_order::Served;
use super::{Checkers, SentRequest, definite_replies, sets, state_machine_safety};
use crate::host::{Process, SocketId};
use crate::messages::{Operation, Request, Verdict, keys_of};
use crate::plan::{Focus, SECOND};
use crate::world::events::Us;

impl Checkers {
    pub fn sent(&mut self, request: Request) {
        self.liveness.requested(self.now_us);
        self.sets.sent(&request);
        self.blocked_head.sent(&request);
        let mut sequence = None;
        if let Some((acquire, waiter)) = request.acquires() {
            self.definite.sent(&acquire);
            self.attempts.insert(acquire, request.id);
            sequence = waiter.sequence();
        }
        let sent = SentRequest {
            request,
            highest_before: self.tokens.highest(),
            arrived_us: Us::MAX,
            queued_us: Us::MAX,
            sequence,
        };
        self.requests.insert(sent.request.id, sent);
    }

    pub fn release_requested(&mut self, token: u64) {
        self.one_holder.release_requested(token);
    }

    /// Called when a shard reads a request's bytes.
    pub fn arrived(
        &mut self,
        node: usize,
        process: &Process,
        origin: Origin,
        socket: SocketId,
        request: &Request,
    ) {
        self.request(request.id).arrived_us = self.now_us;
        self.busy.arrived(node, socket, request);
        self.dismissals
            .arrived(node, process, request, &self.history, self.now_us);
        self.named.arrived(request);
        if !self.clocks_jump {
            self.positions.arrived(node, socket, request, self.now_us);
            self.deadlines
                .arrived(node, socket, request, self.now_us / 1_000);
        }
        if request.acquires().is_some() && KeySet::parse(&request.name).is_none() {
            let hash = key_hash(process.key_seed, &request.name);
            let owner = shard_of(hash, process.shards.len());
            match matches!(origin, Origin::Client { shard, .. } if shard == owner) {
                true => self.reached_owner(node, request.id),
                false => drop(self.forwarded.insert((node, origin), request.id)),
            }
        }
    }

    fn request(&mut self, id: u64) -> &mut SentRequest {
        self.requests
            .get_mut(&id)
            .expect("a request that a client sent")
    }

    /// Called when the acquire of a single key reaches the key's shard.
    fn reached_owner(&mut self, node: usize, id: u64) {
        self.request(id).queued_us = self.now_us;
        if let Some(((key, ..), waiter)) = self.requests[&id].request.acquires()
            && !waiter.tries_once()
            && !waiter.is_resume()
        {
            self.fifo.arrived(id, node, &key);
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
        self.busy
            .observe(node, process, &process.shards[shard], self.now_us);
        // During a new leader's grace period, acquires that have arrived are not queued yet.
        let ready = self.ready.get(&process.replica.core().term().0);
        let is_settled = ready.is_some_and(|(_, ready_us)| self.now_us > ready_us + SECOND)
            && self.now_us > self.dropped_writes.wait_ends_us + SECOND
            && !self.is_delayed(node);
        let arrivals = if is_settled { self.fifo.count() } else { 0 };
        match event {
            Event::Message(Message::Shard(message)) => {
                self.shard_message(node, message, is_settled)
            }
            Event::Message(Message::Replica(message)) => {
                self.replica_message(node, process, shard, message);
                // A parked release may precede acquires that have already arrived.
                return 0;
            }
            _ => {}
        }
        arrivals
    }

    fn shard_message(&mut self, node: usize, message: &ToShard, is_settled: bool) {
        match message {
            ToShard::Forwarded(_, forwarded) => {
                forwarded.for_each(|routed| {
                    if let Routed::Request(request) = routed
                        && let Some(id) = self.forwarded.remove(&(node, request.origin))
                    {
                        self.reached_owner(node, id);
                    }
                });
            }
            ToShard::SetMessages(_, messages) => {
                for message in messages {
                    if let SetMessage::Reserve {
                        reservation,
                        key,
                        claim,
                    } = message
                    {
                        let check = self.sets.reserves(node, *reservation);
                        self.check("sets", check);
                        // A co-holder reserves while earlier grants are in flight, so it has no rank.
                        if !claim.try_once && claim.max_holders.is_exclusive() && is_settled {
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
                for (index, payload) in committed.commands.iter() {
                    self.dropped_writes.applied(index.0, payload);
                    self.check(
                        "state machine safety",
                        state_machine_safety::applied(node, index.0, payload, &self.history),
                    );
                }
            }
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
        self.dismissals.observe(node, process, shard, self.now_us);
        let shard = &process.shards[shard];
        self.busy.observe(node, process, shard, self.now_us);
        let outputs = shard.table_outputs();
        if let LeaderState::Ready(term) = shard.leader_state() {
            outputs
                .proposals
                .payloads()
                .for_each(|payload| self.handoff.proposed(term.0, payload, arrivals));
        }
        for (_, message) in &outputs.set_messages {
            if let SetMessage::Reserved(reservation) = *message {
                let check = self
                    .fifo
                    .set_reserved((node, reservation), shard.table().applied_token());
                self.check("FIFO order", check);
            }
        }
        for (_, reply) in &outputs.replies {
            if let LockReply::Acquired { token, .. } = *reply {
                self.check("sets", sets::acknowledged(process, token, &self.history));
            }
        }
    }

    pub fn after_tick(&mut self, node: usize, process: &Process, shard: usize, now_ms: u64) {
        self.dismissals.observe(node, process, shard, self.now_us);
        self.observe_room_proposals(&process.shards[shard]);
        let has_proposals = !process.shards[shard].table_outputs().proposals.is_empty();
        self.busy
            .turn_ended(node, shard, has_proposals, self.now_us);
        let shard = &process.shards[shard];
        self.busy.observe(node, process, shard, self.now_us);
        self.check(
            "blocked head",
            self.blocked_head.check(shard.table(), now_ms),
        );
        let (table, is_late) = (shard.table(), self.is_delayed(node));
        let check = self.positions.check(node, table, is_late, self.now_us);
        self.check("positions", check);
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
        let SentRequest {
            request,
            arrived_us,
            ..
        } = self.requests[&id].clone();
        let check = self.named.replied(&request, verdict);
        self.check("named acquires", check);
        self.check_dismissal(node, &request, verdict, arrived_us);
        if let Verdict::Queued { sequence, ahead } = verdict {
            self.request(id).sequence = Some(sequence);
            self.regrants.queued(id, self.now_us);
            match self.positions.queued(node, &request, ahead, self.now_us) {
                Ok(true) => self.reached("position updates"),
                Err(problem) if !self.clocks_jump => self.check("positions", Err(problem)),
                _ => {}
            }
            return;
        }
        self.positions.finished(node, &request);
        let core = process.replica.core();
        let leader = core.leader().filter(|_| core.role() != Role::Leader);
        let (log, is_delayed) = (&self.logs[node], self.is_delayed(node));
        self.check(
            "moved",
            self.moved
                .replied(node, log, leader, verdict, is_delayed, self.now_us),
        );
        let check = self.one_reply.replied(id, verdict);
        self.check("one reply", check);
        let check = self
            .deadlines
            .replied(id, verdict, self.now_us / 1_000, is_delayed);
        self.check("deadlines", check);

        let check = self
            .busy
            .replied(node, &request, verdict, arrived_us, self.now_us);
        if !self.clocks_jump {
            self.check("justified Busy", check);
        }
        let check = match (request.operation, request.acquires(), verdict) {
            (Operation::Release { .. }, _, Verdict::Indeterminate)
                if self.focus == Focus::Maintenance =>
            {
                Err(format!(
                    "{request} got Indeterminate, although nothing failed"
                ))
            }
            (Operation::Release { token }, ..) => {
                definite_replies::release(&request.name, token, arrived_us, verdict, &self.history)
            }
            (Operation::Cancel(owner, _), _, Verdict::Cancelled) => {
                definite_replies::cancelled(owner, arrived_us, &self.history)
            }
            (_, Some((acquire, _)), _) if verdict.is_refusal() => {
                self.definite.refused(&acquire, verdict, &self.history)
            }
            (_, Some((acquire, waiter)), Verdict::Acquired { token, queued_ms }) => {
                let check = self.tokens.replied(id, &acquire, token, &self.history);
                self.check("tokens", check);
                return self.check_order(id, waiter, token, queued_ms);
            }
            _ => Ok(()),
        };
        self.check("definite replies", check);
    }

    fn check_dismissal(
        &mut self,
        node: usize,
        request: &Request,
        verdict: Verdict,
        arrived_us: Us,
    ) {
        let (dismissals, now_us) = (&mut self.dismissals, self.now_us);
        if verdict == Verdict::Released {
            dismissals.released(node, request, now_us);
        }
        let Verdict::Dismissed { key_index, token } = verdict else {
            let check = dismissals.admitted(node, request, verdict, arrived_us, now_us);
            if !self.clocks_jump {
                self.check("dismissal", check);
            }
            return;
        };
        let key = &keys_of(&request.name)[usize::from(key_index)];
        let check = dismissals.dismissed(node, request, key, token, &self.history);
        self.check("dismissal", check);
        if key_index > 0 {
            self.reached("key sets dismissed at a later key");
        }
        if request.sharing.dismissible && !self.clocks_jump && !self.is_delayed(node) {
            match self.dismissals.explain(node, request, key, arrived_us) {
                Ok(kind) => self.reached(kind),
                Err(problem) => self.check("dismissal", Err(problem)),
            }
        }
    }

    fn check_order(&mut self, id: u64, waiter: Waiter, token: u64, queued_ms: u32) {
        let check = self.fifo.granted(id, token);
        self.check("FIFO order", check);
        let SentRequest {
            arrived_us,
            queued_us,
            sequence,
            ..
        } = self.requests[&id];
        if let Some(granted) = self
            .history
            .grants()
            .get(&token)
            .filter(|_| !self.clocks_jump)
        {
            let check = self.regrants.granted(id, granted, arrived_us, self.now_us);
            self.check("regrants", check);
        }
        // An owner that was granted before may keep its turn, whatever its sequence number.
        if let (Some(attempt), Some(sequence)) = (waiter.attempt(), sequence)
            && self.history.tokens_of(attempt.owner).first() == Some(&token)
            && !self.rolled_back.contains(&attempt.owner)
            && !self.clocks_jump
        {
            let (granted, proposed_us) = (
                &self.history.grants()[&token],
                arrived_us + u64::from(queued_ms) * 999,
            );
            let served = Served {
                token,
                sequence,
                queued_us,
                proposed_us,
            };
            let check = self
                .sequence_order
                .granted(granted.term, &granted.name, served);
            if sequence.term < granted.term {
                self.reached("grants to waiters that an earlier leader queued");
            }
            self.check("sequence order", check);
        }
    }

    pub fn grant_written(&mut self, token: u64) {
        self.lost_grants.replied(token);
    }

    pub fn socket_full(&mut self, socket: SocketId, until_us: Us) {
        self.positions.socket_full(socket, until_us);
    }

    pub fn disconnected(&mut self, socket: SocketId) {
        self.deadlines.disconnected(socket);
        self.positions.disconnected(socket);
    }

    /// Called when a client accepts a grant, which it considers valid until `until_us`.
    pub fn holds(&mut self, Grant { token, .. }: Grant, until_us: Us) {
        let before = self.requests[&self.tokens.request_of(token)].highest_before;
        let check = self.tokens.learned(token, before);
        self.check("tokens", check);
        self.one_holder.holds(token, until_us);
        // A rollback may have removed the grant while its reply was in flight.
        let granted = self.history.grants().get(&token);
        if granted.is_some_and(|granted| granted.ended.is_some()) {
            self.grant_ended(token);
        }
    }

    pub(super) fn grant_ended(&mut self, token: u64) {
        if !self.clocks_jump {
            self.check("one holder", self.one_holder.ended(token, self.now_us));
        }
    }
}
