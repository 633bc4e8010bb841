//! Only a key's current exclusive holder dismisses its waiters, and only those that opted in
//! (docs/reference/client-protocol.md, "Dismissal").

use std::collections::BTreeSet;
use std::rc::Rc;

use ticketing_core::locks::{key_hash, shard_of};

use super::Check;
use super::history::History;
use crate::host::Process;
use crate::messages::{Operation, Request, keys_of};

/// The node, token and key of each dismissal that was not known to be stale when it arrived.
#[derive(Debug, Default)]
pub struct Dismissals(BTreeSet<(usize, u64, Rc<[u8]>)>);

impl Dismissals {
    pub fn arrived(&mut self, node: usize, process: &Process, request: &Request) {
        let (Operation::Release { token }, Some(dismissal)) =
            (request.operation, request.dismissal)
        else {
            return;
        };
        for (index, key) in keys_of(&request.name).into_iter().enumerate() {
            let hash = key_hash(process.key_seed, &key);
            let table = process.shards[usize::from(shard_of(hash, process.shards.len()))].table();
            let may_hold = !process.replica.is_ready()
                || token > table.applied_token()
                || table
                    .holders(0, hash, &key)
                    .any(|it| it.token == Some(token));
            if may_hold && dismissal.selects(index, &[]) {
                self.0.insert((node, token, key));
            }
        }
    }

    pub fn dismissed(
        &self,
        node: usize,
        request: &Request,
        key_index: u8,
        token: u64,
        history: &History,
    ) -> Check {
        let key = &keys_of(&request.name)[usize::from(key_index)];
        let is_exclusive = history.grants().get(&token).is_some_and(|granted| {
            granted
                .keys
                .iter()
                .zip(granted.modes.0)
                .any(|(held, mode)| held == key && mode.is_exclusive())
        });
        let problem = if !request.sharing.dismissible {
            "it did not opt in"
        } else if !is_exclusive {
            "that token never held the key exclusively"
        } else if !self.0.contains(&(node, token, key.clone())) {
            "no current release selected the key"
        } else {
            return Ok(());
        };
        Err(format!("{request} was dismissed by {token}, but {problem}"))
    }
}
