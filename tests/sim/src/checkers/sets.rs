//! Sets of keys (docs/adr/0012-key-sets.md): a set asks for its keys in their order, one behind the other; it is
//! handed out when every key of it is its own on every shard of that node; and one that did not get all is given back.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ticketing::locks::Reservation;

use super::Check;
use super::history::History;
use crate::cluster::host::Process;
use crate::node::messages::{Request, display_name, keys_of};

/// What sets have asked for.
#[derive(Debug, Default)]
pub struct Sets {
    /// The last part that each set asked another shard for.
    last_key_index: BTreeMap<(usize, u16, u32), u8>,
    /// Keys that were asked for as part of a set.
    keys: BTreeSet<Rc<[u8]>>,
}

impl Sets {
    /// A client sends a request.
    pub fn sent(&mut self, request: &Request) {
        if let Request::AcquireSet { keys, .. } = request {
            self.keys.extend(keys_of(keys));
        }
    }

    /// Whether somebody has wanted the key as part of a set.
    #[must_use]
    pub fn is_set_key(&self, key: &Rc<[u8]>) -> bool {
        self.keys.contains(key)
    }

    /// A set of `node` asks for a place: while it keeps a key, it waits for no lower one.
    pub fn reserves(&mut self, node: usize, reservation: Reservation) -> Check {
        if reservation.key_index == 0 {
            return Err(format!(
                "{reservation:?}: the first key of a set is its home's"
            ));
        }
        let set = (node, reservation.home, reservation.set);
        match self.last_key_index.insert(set, reservation.key_index) {
            Some(before) if before >= reservation.key_index => Err(format!(
                "{reservation:?} of node {node} asks for a key below one that it asked for before"
            )),
            _ => Ok(()),
        }
    }

    /// The process of a node begins: its shards count from the beginning.
    pub fn started(&mut self, node: usize) {
        self.last_key_index.retain(|(of, ..), _| *of != node);
    }
}

/// A table of `process` decides that the grant of `token` is somebody's.
pub fn acknowledged(process: &Process, token: u64, history: &History) -> Check {
    let Some(granted) = history.grants().get(&token) else {
        // Another checker knows about tokens of nothing.
        return Ok(());
    };
    let name = display_name(&granted.name);
    if !granted.is_complete {
        return Err(format!(
            "{name} is handed out under {token}, and not all of it was free"
        ));
    }
    let is_held = |key: &Rc<[u8]>| {
        process.shards.iter().any(|shard| {
            let mut locks = shard.table().locks(0);
            locks.any(|lock| *lock.key == **key && lock.token == Some(token))
        })
    };
    match granted.keys.iter().find(|key| !is_held(key)) {
        // A node that catches up may apply its removal on one shard before the grant on another.
        Some(_) if granted.ended.is_some() => Ok(()),
        Some(key) => Err(format!(
            "{name} is handed out under {token}, and {} is not applied",
            display_name(key)
        )),
        None => Ok(()),
    }
}

/// At the end.
pub fn finish(history: &History) -> Check {
    let leaked =
        |granted: &super::history::Granted| !granted.is_complete && granted.ended.is_none();
    match history.grants().iter().find(|(_, granted)| leaked(granted)) {
        Some((token, granted)) => Err(format!(
            "of {} some keys were granted under {token}, and they were not given back",
            display_name(&granted.name)
        )),
        None => Ok(()),
    }
}
