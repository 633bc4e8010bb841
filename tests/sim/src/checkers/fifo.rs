//! First come, first served within one leader's time (behaviour, section 2: "nobody can jump the
//! queue").

use std::collections::BTreeMap;
use std::rc::Rc;

use ticketing::locks::Reservation;

use super::Check;

type QueueId = (usize, u64, u64, Rc<[u8]>);

/// In what order requests came before the table, and what they got.
#[derive(Debug, Default)]
pub struct Fifo {
    arrivals: u64,
    requests: BTreeMap<(u32, u64), (QueueId, u64)>,
    sets: BTreeMap<(usize, u16, u32, u8), (QueueId, u64)>,
    /// By place, twice the index from which on the key was its, plus one if it was not a Grant at that.
    granted: BTreeMap<QueueId, BTreeMap<u64, u64>>,
}

impl Fifo {
    /// A request comes before the table of `node` in one life and term.
    pub fn arrived(
        &mut self,
        request: (u32, u64),
        node: usize,
        generation: u64,
        term: u64,
        key: &Rc<[u8]>,
    ) -> u64 {
        self.arrivals += 1;
        let queue = (node, generation, term, key.clone());
        self.requests.insert(request, (queue, self.arrivals));
        self.arrivals
    }

    /// When a request came, counted in requests.
    #[must_use]
    pub fn arrival_order(&self, request: (u32, u64)) -> Option<u64> {
        self.requests
            .get(&request)
            .map(|(_, arrival_order)| *arrival_order)
    }

    /// How many have come.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.arrivals
    }

    /// A request is granted.
    pub fn granted(&mut self, request: (u32, u64), token: u64) -> Check {
        let Some((queue, arrival_order)) = self.requests.get(&request).cloned() else {
            return Ok(());
        };
        self.served(queue, arrival_order, 2 * token)
            .map_err(|others| format!("{request:?} got token {token} out of turn: {others}"))
    }

    /// The process of a node begins: its shards number their sets from the beginning.
    pub fn started(&mut self, node: usize) {
        self.sets.retain(|(id, ..), _| *id != node);
    }

    /// A set asks for a place in the line of a key (ADR 0012).
    pub fn set_arrived(
        &mut self,
        id: (usize, Reservation),
        generation: u64,
        term: u64,
        key: &Rc<[u8]>,
    ) {
        self.arrivals += 1;
        let queue = (id.0, generation, term, key.clone());
        self.sets.insert(id_of(id), (queue, self.arrivals));
    }

    /// The key is kept for it, which everything up to the index `applied` came before, and nothing else.
    pub fn set_reserved(&mut self, id: (usize, Reservation), applied: u64) -> Check {
        let Some((queue, arrival_order)) = self.sets.remove(&id_of(id)) else {
            return Ok(());
        };
        self.served(queue, arrival_order, 2 * applied + 1)
            .map_err(|others| format!("{:?} is first out of turn behind {applied}: {others}", id.1))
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
        reservation.set,
        reservation.key_index,
    )
}
