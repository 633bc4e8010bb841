//! A key set reserves its keys in order, and is acknowledged only after all of its shards have
//! applied the grant (docs/adr/0012-key-sets.md).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ticketing_core::locks::{Reservation, key_hash};

use super::Check;
use super::history::History;
use crate::host::Process;
use crate::messages::{Request, display_name, keys_of};

#[derive(Debug, Default)]
pub struct Sets {
    /// For each multi-key acquire, the index of the last key that it requested from another shard.
    /// The map key is (node, coordinating shard, set ID).
    last_key_index: BTreeMap<(usize, u16, u32), u8>,
    /// Keys that have been requested as part of a set.
    keys: BTreeSet<Rc<[u8]>>,
}

impl Sets {
    pub fn sent(&mut self, request: &Request) {
        let keys = keys_of(&request.name);
        if keys.len() > 1 && request.acquires().is_some() {
            self.keys.extend(keys);
        }
    }

    pub fn is_set_key(&self, key: &Rc<[u8]>) -> bool {
        self.keys.contains(key)
    }

    /// Checks that a set reserves keys in ascending order, which prevents deadlock.
    pub fn reserves(&mut self, node: usize, reservation: Reservation) -> Check {
        if reservation.key_index == 0 {
            return Err(format!(
                "{reservation:?}: a set's first key must be reserved by the shard that \
                 coordinates the set"
            ));
        }
        let set = (node, reservation.home, reservation.set.0);
        match self.last_key_index.insert(set, reservation.key_index) {
            Some(before) if before >= reservation.key_index => Err(format!(
                "a key set must lock its keys in ascending order, but {reservation:?} on node \
                 {node} did not"
            )),
            _ => Ok(()),
        }
    }

    /// Forgets the key sets of a restarted node, because its shards reuse set IDs.
    pub fn started(&mut self, node: usize) {
        self.last_key_index.retain(|(of, ..), _| *of != node);
    }
}

/// Checks that `process` applied the grant to every key of the set before replying `Acquired`.
pub fn acknowledged(process: &Process, token: u64, history: &History) -> Check {
    let Some(granted) = history.grants().get(&token) else {
        // Skip a token with no committed Grant: the `tokens` checker reports that violation.
        return Ok(());
    };
    let name = display_name(&granted.name);

    let is_held = |key: &Rc<[u8]>| {
        process.shards.iter().any(|shard| {
            let hash = key_hash(process.key_seed, key);
            shard
                .table()
                .holders(0, hash, key)
                .any(|it| it.token == Some(token))
        })
    };
    match granted.keys.iter().find(|key| !is_held(key)) {
        // A key may be free if the grant was already released or expired, so this is no violation.
        Some(_) if granted.ended.is_some() => Ok(()),
        // A former leader may already be replacing its lock tables with a snapshot.
        Some(_) if !process.replica.is_ready() => Ok(()),
        Some(key) => Err(format!(
            "{name} was acknowledged with token {token} before the grant of {} was applied",
            display_name(key)
        )),
        None => Ok(()),
    }
}
