//! A waiter that has reached its key's shard is not overtaken by one with a higher sequence number,
//! even if an earlier leader issued the numbers.

use std::collections::BTreeMap;
use std::rc::Rc;

use ticketing_core::locks::Sequence;

use super::Check;
use crate::world::events::Us;

/// A granted attempt of an extended acquire.
#[derive(Clone, Copy, Debug)]
pub struct Served {
    pub token: u64,
    pub sequence: Sequence,
    /// When the attempt reached the key's shard.
    pub queued_us: Us,
    /// The earliest time at which its Grant can have been proposed.
    pub proposed_us: Us,
}

/// The granted attempts by term and key.
#[derive(Debug, Default)]
pub struct SequenceOrder(BTreeMap<(u64, Rc<[u8]>), Vec<Served>>);

impl SequenceOrder {
    pub fn granted(&mut self, term: u64, key: &Rc<[u8]>, new: Served) -> Check {
        let served = self.0.entry((term, key.clone())).or_default();
        served.push(new);
        let mut pairs = served.iter().flat_map(|old| [(*old, new), (new, *old)]);
        match pairs.find(|(a, b)| {
            a.token < b.token && a.sequence > b.sequence && a.proposed_us > b.queued_us
        }) {
            Some((a, b)) => Err(format!("{a:?} overtook {b:?}")),
            None => Ok(()),
        }
    }
}
