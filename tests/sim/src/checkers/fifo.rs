//! First come, first served within one leader's time (behaviour, section 2: "nobody can jump the
//! queue").

use std::collections::BTreeMap;
use std::rc::Rc;

use ticketing::locks::Reservation;

use super::Check;

type Line = (usize, u64, u64, Rc<[u8]>);

/// In what order requests came before the table, and what they got.
#[derive(Debug, Default)]
pub struct Fifo {
    came: u64,
    places: BTreeMap<(u32, u64), (Line, u64)>,
    sets: BTreeMap<(usize, u16, u32, u8), (Line, u64)>,
    /// By place, twice the index from which on the key was its, plus one if it was not a Grant at that.
    granted: BTreeMap<Line, BTreeMap<u64, u64>>,
}

impl Fifo {
    /// A request comes before the table of `node` in one life and term.
    pub fn came(
        &mut self,
        request: (u32, u64),
        node: usize,
        life: u64,
        term: u64,
        key: &Rc<[u8]>,
    ) -> u64 {
        self.came += 1;
        let line = (node, life, term, key.clone());
        self.places.insert(request, (line, self.came));
        self.came
    }

    /// When a request came, counted in requests.
    #[must_use]
    pub fn place(&self, request: (u32, u64)) -> Option<u64> {
        self.places.get(&request).map(|(_, place)| *place)
    }

    /// How many have come.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.came
    }

    /// A request is granted.
    pub fn granted(&mut self, request: (u32, u64), token: u64) -> Check {
        let Some((line, place)) = self.places.get(&request).cloned() else {
            return Ok(());
        };
        self.served(line, place, 2 * token)
            .map_err(|others| format!("{request:?} got token {token} out of turn: {others}"))
    }

    /// The process of a node begins: its shards number their sets from the beginning.
    pub fn started(&mut self, node: usize) {
        self.sets.retain(|(of, ..), _| *of != node);
    }

    /// A set asks for a place in the line of a key (ADR 0012).
    pub fn set_came(&mut self, of: (usize, Reservation), life: u64, term: u64, key: &Rc<[u8]>) {
        self.came += 1;
        let line = (of.0, life, term, key.clone());
        self.sets.insert(id_of(of), (line, self.came));
    }

    /// The key is kept for it, which everything up to the index `applied` came before, and nothing else.
    pub fn set_is_first(&mut self, of: (usize, Reservation), applied: u64) -> Check {
        let Some((line, place)) = self.sets.remove(&id_of(of)) else {
            return Ok(());
        };
        self.served(line, place, 2 * applied + 1)
            .map_err(|others| format!("{:?} is first out of turn behind {applied}: {others}", of.1))
    }

    fn served(&mut self, line: Line, place: u64, value: u64) -> Check {
        let granted = self.granted.entry(line).or_default();
        let before = granted
            .range(..place)
            .next_back()
            .is_none_or(|(_, other)| *other <= value);
        let behind = granted
            .range(place..)
            .next()
            .is_none_or(|(_, other)| *other >= value);
        granted.insert(place, value);
        if before && behind {
            return Ok(());
        }
        Err(format!("{granted:?}"))
    }
}

fn id_of((node, place): (usize, Reservation)) -> (usize, u16, u32, u8) {
    (node, place.home, place.set, place.key_index)
}
