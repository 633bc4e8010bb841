//! Queued is repeated only for a waiter that watches its position, only after a change, and at most once
//! a second. A watcher soon knows its exact position (docs/reference/client-protocol.md, "Position").

use std::collections::BTreeMap;

use ticketing_core::locks::limits::position_interval_ms;
use ticketing_core::locks::{LockTable, Owner};

use super::Check;
use crate::host::SocketId;
use crate::messages::Request;
use crate::plan::{MS, SECOND};
use crate::world::events::Us;

/// A second, less rounding and drift.
const INTERVAL_US_MIN: Us = 995 * MS;
/// The time that an update may spend in slow cross-core channels.
const DELAY_US_MAX: Us = SECOND;

#[derive(Debug, Default)]
pub struct Positions {
    /// The attempts that await their final reply, by node, owner and request.
    attempts: BTreeMap<(usize, Owner, u64), Waiting>,
    /// A socket is owed no update while it accepts no data.
    full_until_us: BTreeMap<SocketId, Us>,
}

#[derive(Debug)]
struct Waiting {
    socket: SocketId,
    arrived_us: Us,
    watches: bool,
    /// The last position reported, and the number of updates before it.
    reported: Option<(u32, u64)>,
    /// Its real position if that differs from the reported one, and since when it has been there.
    outdated: Option<(u32, Us)>,
}

impl Positions {
    pub fn arrived(&mut self, node: usize, socket: SocketId, request: &Request, now_us: Us) {
        let waiting = Waiting {
            socket,
            arrived_us: now_us,
            watches: request.sharing.watches_position,
            reported: None,
            outdated: None,
        };
        let Some(id @ (_, owner, _)) = id_of(node, request) else {
            return;
        };
        // This attempt may replace one that had left the queue for a grant, and is owed no update.
        let others = self
            .attempts
            .range_mut((node, owner, 0)..(node, owner, u64::MAX));
        others.for_each(|(_, other)| other.outdated = None);
        self.attempts.insert(id, waiting);
    }

    /// Returns whether this is an update.
    pub fn queued(
        &mut self,
        node: usize,
        request: &Request,
        ahead: u32,
        now_us: Us,
    ) -> Result<bool, String> {
        let Some(waiting) = id_of(node, request).and_then(|id| self.attempts.get_mut(&id)) else {
            return Err(format!("{request} got Queued after its final reply"));
        };
        let before = waiting.reported;
        let updates = before.map_or(0, |(_, updates)| updates + 1);
        (waiting.reported, waiting.outdated) = (Some((ahead, updates)), None);
        let problem = match before {
            None => return Ok(false),
            _ if !waiting.watches => "does not watch its position",
            Some((before, _)) if before == ahead => "has not moved",
            _ if now_us < waiting.arrived_us + updates * INTERVAL_US_MIN => "had one too recently",
            _ => return Ok(true),
        };
        Err(format!("{request} got an update, but {problem}"))
    }

    /// Compares the watchers' reported positions with the table's wait queues.
    pub fn check(&mut self, node: usize, table: &LockTable, is_late: bool, now_us: Us) -> Check {
        if table.stats().waiting == 0 {
            return Ok(());
        }
        for lock in table.locks(0).filter(|lock| lock.waiters > 0) {
            for (ahead, (_, owner)) in (0..).zip(table.waiters(lock.key_hash, lock.key)) {
                let Some(owner) = owner else { continue };
                let attempts = self
                    .attempts
                    .range_mut((node, owner, 0)..(node, owner, u64::MAX));
                for ((.., request), waiting) in attempts.filter(|(_, it)| it.watches) {
                    let full_until_us = self.full_until_us.get(&waiting.socket);
                    let is_full = full_until_us.is_some_and(|until_us| now_us < *until_us);
                    if is_late || is_full || waiting.reported.is_none_or(|(at, _)| at == ahead) {
                        waiting.outdated = None;
                        continue;
                    }
                    waiting.outdated.take_if(|(at, _)| *at != ahead);
                    let (_, since_us) = *waiting.outdated.get_or_insert((ahead, now_us));
                    if now_us > since_us + position_interval_ms(ahead) * MS + DELAY_US_MAX {
                        return Err(format!(
                            "request {request} has {ahead} waiters ahead: {waiting:?}"
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    pub fn finished(&mut self, node: usize, request: &Request) {
        id_of(node, request).and_then(|id| self.attempts.remove(&id));
    }

    pub fn socket_full(&mut self, socket: SocketId, until_us: Us) {
        self.full_until_us.insert(socket, until_us);
    }

    pub fn disconnected(&mut self, socket: SocketId) {
        self.attempts.retain(|_, it| it.socket != socket);
    }

    pub fn ended(&mut self, node: usize) {
        self.attempts.retain(|(of, ..), _| *of != node);
    }
}

fn id_of(node: usize, request: &Request) -> Option<(usize, Owner, u64)> {
    let (_, waiter) = request.acquires()?;
    Some((node, waiter.attempt()?.owner, request.id))
}
