//! On one node, waiters get a key in arrival order (docs/reference/client-protocol.md, "Lock
//! semantics").

use std::collections::BTreeMap;
use std::rc::Rc;

use ticketing_core::locks::Reservation;

use super::Check;

/// A node and a key.
type QueueId = (usize, Rc<[u8]>);

/// Checks that requests get a key in the order in which they reached the key's shard.
#[derive(Debug, Default)]
pub struct Fifo {
    arrivals: u64,
    requests: BTreeMap<u64, (QueueId, u64)>,
    sets: BTreeMap<(usize, u16, u32, u8), (QueueId, u64)>,
    /// For each wait queue, maps a request's arrival number to its rank in grant order. A Grant with
    /// token `i` has rank `2i`. A key set that reserves the key after the entry with token `i` has
    /// rank `2i+1`.
    granted: BTreeMap<QueueId, BTreeMap<u64, u64>>,
}

impl Fifo {
    pub fn arrived(&mut self, request: u64, node: usize, key: &[u8]) {
        self.arrivals += 1;
        self.requests
            .insert(request, ((node, key.into()), self.arrivals));
    }

    pub fn arrival_order(&self, request: u64) -> Option<u64> {
        self.requests
            .get(&request)
            .map(|(_, arrival_order)| *arrival_order)
    }

    /// The number of acquire requests that have arrived so far.
    pub fn count(&self) -> u64 {
        self.arrivals
    }

    pub fn granted(&mut self, request: u64, token: u64) -> Check {
        let Some((queue, arrival_order)) = self.requests.get(&request).cloned() else {
            return Ok(());
        };
        self.served(queue, arrival_order, 2 * token)
            .map_err(|others| format!("request {request} got token {token} out of order: {others}"))
    }

    /// Forgets the wait queues of a restarted node.
    pub fn started(&mut self, node: usize) {
        self.granted.retain(|(id, _), _| *id != node);
        self.sets.retain(|(id, ..), _| *id != node);
    }

    /// Records that a key set joined the wait queue of `key` (ADR 0012).
    pub fn set_arrived(&mut self, id: (usize, Reservation), key: &[u8]) {
        self.arrivals += 1;
        let queue = (id.0, key.into());
        self.sets.insert(id_of(id), (queue, self.arrivals));
    }

    /// Checks that a multi-key acquire got one of its keys in FIFO order relative to that key's
    /// other waiters. `applied` is the token of the last entry that the shard applied.
    pub fn set_reserved(&mut self, id: (usize, Reservation), applied: u64) -> Check {
        let Some((queue, arrival_order)) = self.sets.remove(&id_of(id)) else {
            return Ok(());
        };
        self.served(queue, arrival_order, 2 * applied + 1)
            .map_err(|others| {
                format!(
                    "{:?} got its key out of FIFO order after token {applied}: {others}",
                    id.1
                )
            })
    }

    fn served(&mut self, queue: QueueId, arrival_order: u64, value: u64) -> Check {
        let granted = self.granted.entry(queue).or_default();
        let before = granted
            .range(..arrival_order)
            .next_back()
            .is_none_or(|(_, other)| *other <= value);
        let after = granted
            .range(arrival_order..)
            .next()
            .is_none_or(|(_, other)| *other >= value);
        granted.insert(arrival_order, value);
        if before && after {
            return Ok(());
        }
        Err(format!("{granted:?}"))
    }
}

fn id_of((node, reservation): (usize, Reservation)) -> (usize, u16, u32, u8) {
    (
        node,
        reservation.home,
        reservation.set.0,
        reservation.key_index,
    )
}
