//! Sends each request to the shard that owns its key, and each reply to its client.

use ticketing::channels::owner_of;
use ticketing::locks::{Origin, key_hash};

use super::Shard;
use crate::node::messages::{Effect, Observation, OwnerRequest, Reply, Request, ToShard, Verdict};

impl Shard {
    pub(super) fn requested(
        &mut self,
        now_ms: u64,
        connection: u32,
        request: Request,
        effects: &mut Vec<Effect>,
    ) {
        let id = request.id();
        let hash = key_hash(self.setup.key_seed, request.first());
        let owner = owner_of(hash, self.setup.shards);
        let Some(in_flight) = self.connections.get_mut(&connection) else {
            return;
        };
        if in_flight.insert(id, owner).is_some() {
            // Reusing an outstanding request ID is a protocol error.
            effects.push(Effect::Close(connection));
            return self.closed(now_ms, connection, effects);
        }
        let origin = Origin {
            shard: self.setup.id,
            connection,
            generation: 0,
            request_id: id,
        };
        let owner_request = OwnerRequest::Request {
            request,
            arrived_ms: now_ms,
        };
        self.send_to_owner(now_ms, owner, origin, owner_request, effects);
    }

    pub(super) fn closed(&mut self, now_ms: u64, connection: u32, effects: &mut Vec<Effect>) {
        for (request_id, owner) in self.connections.remove(&connection).unwrap_or_default() {
            let origin = Origin {
                shard: self.setup.id,
                connection,
                generation: 0,
                request_id,
            };
            self.send_to_owner(now_ms, owner, origin, OwnerRequest::Disconnect, effects);
        }
    }

    pub(super) fn send_to_owner(
        &mut self,
        now_ms: u64,
        owner: u16,
        origin: Origin,
        owner_request: OwnerRequest,
        effects: &mut Vec<Effect>,
    ) {
        if owner == self.setup.id {
            self.handle_owner_request(now_ms, origin, owner_request, effects);
        } else {
            effects.push(Effect::ToShard(
                owner,
                ToShard::OwnerRequest(origin, owner_request),
            ));
        }
    }

    pub(super) fn owner_reply(
        &mut self,
        now_ms: u64,
        owner: u16,
        origin: Origin,
        verdict: Verdict,
        effects: &mut Vec<Effect>,
    ) {
        let in_flight = self.connections.get_mut(&origin.connection);
        if in_flight.is_some_and(|in_flight| in_flight.remove(&origin.request_id).is_some()) {
            effects.push(Effect::Observation(Observation::Replied {
                origin,
                verdict,
            }));
            let reply = Reply::LockReply(origin.request_id, verdict);
            effects.push(Effect::Reply(origin.connection, reply));
        } else if let Verdict::Acquired { grant, .. } = verdict {
            self.send_to_owner(
                now_ms,
                owner,
                origin,
                OwnerRequest::Undelivered(grant),
                effects,
            );
        }
    }
}
