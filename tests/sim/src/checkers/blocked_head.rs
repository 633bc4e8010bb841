//! A wait queue stands still only while the holder rule blocks its head. Since key sets also reserve
//! in ascending order (see `sets`), waiters cannot deadlock (docs/adr/0024-sharing.md).

use std::collections::BTreeMap;
use std::rc::Rc;

use ticketing_core::locks::{LockTable, MaxHolders, Owner};

use super::Check;
use super::history::obeys_rule;
use crate::messages::{Request, display_name, keys_of};

/// The mode in which each owner has requested each key.
#[derive(Debug, Default)]
pub struct BlockedHead(BTreeMap<(Owner, Rc<[u8]>), MaxHolders>);

impl BlockedHead {
    pub fn sent(&mut self, request: &Request) {
        if let Some(((name, _, Some(attempt)), _)) = request.acquires() {
            let keys = keys_of(&name).into_iter().map(|key| (attempt.owner, key));
            self.0.extend(keys.zip(request.sharing.modes.0));
        }
    }

    pub fn check(&self, table: &LockTable, now_ms: u64) -> Check {
        if table.stats().waiting == 0 || table.next_deadline_ms().is_some_and(|at| at <= now_ms) {
            return Ok(());
        }
        for lock in table.locks(now_ms).filter(|lock| lock.incoming == 0) {
            let Some((_, head)) = table.waiters(lock.key_hash, lock.key).next() else {
                continue;
            };
            let mode = head.map_or(MaxHolders::EXCLUSIVE, |owner| {
                self.0[&(owner, lock.key.into())]
            });
            let holders = || table.holders(now_ms, lock.key_hash, lock.key);
            if obeys_rule(holders().map(|it| it.max_holders).chain([mode]))
                && holders().all(|it| it.attempt.map(|it| it.owner) != head)
            {
                let key = display_name(lock.key);
                return Err(format!(
                    "{head:?} waits for {key} ({mode}), but is admissible"
                ));
            }
        }
        Ok(())
    }
}
