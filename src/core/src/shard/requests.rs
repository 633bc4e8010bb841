//! A parsed request's path: it is routed to the shard that owns its key, admitted and executed.

use ticketing_protocol::{ErrorCode, Reply};

use crate::auth::credentials::Credential;
use crate::channels::messages::Routed;
use crate::locks::{LockReply, Operation, Origin, Refusal, Request, Scope, shard_of};

use super::admission::Checkpoint;
use super::connection::{InFlight, ReplyFormat};
use super::leadership::{ReadIndex, Readiness};
use super::{ConnectionId, Shard};

impl Shard {
    /// Starts a client's request, on the shard that holds its connection.
    pub(super) fn on_request(
        &mut self,
        id: ConnectionId,
        request_id: u64,
        request: &mut Request<'_>,
    ) {
        let shard = shard_of(request.key_hash, self.to_shards.len());
        let (counters, format) = (&self.setup.counters, ReplyFormat::of(request));
        match request.operation {
            Operation::Acquire { waiter, .. } => {
                counters.acquires.increment();
                if waiter.is_resume() {
                    counters.resumes.increment();
                }
            }
            Operation::Release { .. } => counters.releases.increment(),
            Operation::Cancel { .. } => counters.cancels.increment(),
        }
        let is_allowed = |credential: &Credential| match request.key_set() {
            Some(keys) => keys.iter().all(|key| credential.allows(key)),
            None => credential.allows(&request.key),
        };
        if let Some(code) = self.denial(id, is_allowed) {
            return self.reply(id, Reply::Error { request_id, code });
        }
        if format.is_acquire() && self.shutdown.is_requested() && !self.setup.is_cluster {
            return self.reply_as(format, id, request_id, LockReply::NotActive);
        }
        if let Err(refusal) = self.admit(request, Checkpoint::Arrival { id, shard }) {
            return self.reply_as(format, id, request_id, LockReply::Busy(refusal));
        }
        if shard != self.setup.id {
            self.setup.counters.forwarded.increment();
        }
        let in_flight = InFlight {
            request_id,
            shard,
            format,
            arrived_us: self.now_us as u32,
            is_queued: false,
        };
        if in_flight.is_in_service() {
            self.shedders[usize::from(shard)].enter_service();
        }
        self.connections.begin_request(id, in_flight);
        self.use_window(shard, request.key_count());
        self.route(shard, Routed::Request(request));
    }

    /// The error for a request that has a key or a room outside its credential's prefixes.
    pub(super) fn denial(
        &self,
        id: ConnectionId,
        is_allowed: impl FnOnce(&Credential) -> bool,
    ) -> Option<ErrorCode> {
        let connection = self.connections.get(id)?;
        let credential = connection.login.named()?;
        if is_allowed(credential) {
            return None;
        }
        credential.usage.denied.add(1);
        self.setup
            .counters
            .refusals(Refusal::CredentialPrefixes)
            .add(1);
        // Older clients drop the connection on an unknown code, which would be no definite error.
        Some(match connection.version {
            ..2 => ErrorCode::BadKey,
            _ => ErrorCode::PermissionDenied,
        })
    }

    /// Handles `routed` if `shard` is this shard, and forwards it otherwise.
    pub(super) fn route(&mut self, shard: u16, routed: Routed<'_, '_>) {
        if shard != self.setup.id {
            return self.to_shards[usize::from(shard)].forward(routed);
        }
        let now_ms = self.now_ms();
        match routed {
            Routed::Request(request) => {
                if let Operation::Cancel { owner, .. } = request.operation {
                    // Do not wait for ReadIndex, during which the waiter could be granted the lock.
                    self.end_attempts(owner, request);
                }
                self.execute(request, ReadIndex::NotDone);
            }
            Routed::Disconnect(origin) => self.disconnect(origin),
            Routed::Undelivered(grant) => self.table.undelivered(now_ms, grant, &mut self.outputs),
        }
    }

    /// Executes a request for a key that this shard owns. A request that is parked, or waits for
    /// ReadIndex, starts here again afterward.
    pub(super) fn execute(&mut self, request: &mut Request<'_>, read_index: ReadIndex) {
        match self.readiness(request.operation) {
            Readiness::Refuse => return self.refuse(request, LockReply::NotActive),
            Readiness::Park => return self.park(request),
            Readiness::Serve => {}
        }
        if read_index == ReadIndex::NotDone && self.needs_read_index(request.operation) {
            let deadline_ms = self.table.parked_timeout_ms(request);
            return self.leadership.await_read_index(deadline_ms, request);
        }
        match request.operation {
            Operation::Acquire { waiter, .. } => {
                if self.predates_lost_state(waiter) {
                    return self.refuse(request, LockReply::Indeterminate);
                }
                if self.poll_grace() {
                    return self.park_for_grace(request);
                }
                self.count_if_late(waiter);
            }
            Operation::Cancel { owner, .. } => return self.execute_cancel(request, owner),
            Operation::Release { .. } => {}
        }
        match self.admit(request, Checkpoint::Execution) {
            Ok(()) => self
                .table
                .execute(self.now_ms(), request, &mut self.outputs),
            Err(refusal) => self.refuse(request, LockReply::Busy(refusal)),
        }
    }

    /// Replies to a request that will not reach the lock table.
    pub(super) fn refuse(&mut self, request: &Request<'_>, reply: LockReply) {
        self.outputs.replies.push((request.origin, reply));
    }

    /// Builds a release that does not come from a client.
    pub(super) fn internal_release<'a>(
        &self,
        origin: Origin,
        key: &'a [u8],
        token: u64,
    ) -> Request<'a> {
        let release = Operation::Release { token };
        Request::new(origin, self.now_ms(), self.hash(key), key, release)
            .with_scope(Scope::FirstKey)
    }
}
