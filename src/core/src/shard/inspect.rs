//! Handles admin queries. Lock listings scan the table incrementally to avoid delaying clients.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use crate::auth::credentials::{Credential, Credentials};
use crate::channels::inspect::{Expiry, LockFilter, LockStatus, ShardQuery};
use crate::limits::{EVENTS_KEPT, HOLDERS_LISTED_MAX, PENDING_QUERIES_MAX, WAITERS_LISTED_MAX};
use crate::locks::{Command, LockState, LockTable, LockView};

use super::Shard;
use super::clients::describe;

/// Pending admin queries and recent expiries.
#[derive(Debug, Default)]
pub(super) struct Inspection {
    pub credentials: Arc<Credentials>,
    scans: VecDeque<Scan>,
    // Recent lease expiries, oldest first.
    expiries: VecDeque<Expiry>,
}

/// A scan for the hottest locks.
#[derive(Debug)]
struct Scan {
    next: u32,
    limit: usize,
    prefix: Box<[u8]>,
    scanned: Scanned,
    // The most contended locks so far, sorted by (waiters, time held, slab index). When over
    // `limit`, the first (least contended) entry is dropped.
    hottest: BTreeMap<(u32, u64, u32), LockStatus>,
    reply: SyncSender<Vec<LockStatus>>,
}

/// The locks that a scan visits.
#[derive(Clone, Copy, Debug)]
enum Scanned {
    All,
    /// Those that have waiters.
    Contended,
}

impl Shard {
    /// Handles an admin query. If too many are pending, drops it, which closes its reply channel.
    pub(super) fn handle_query(&mut self, query: ShardQuery) {
        match query {
            ShardQuery::Locks {
                wanted: LockFilter::Key(key),
                reply,
            } => {
                let hash = self.hash(&key);
                let status_of = |lock| status(&self.table, &self.inspection.credentials, lock);
                let holders = self
                    .table
                    .holders(self.now_ms(), hash, &key)
                    .take(HOLDERS_LISTED_MAX);
                let co_holders = holders
                    .skip(1)
                    .map(|it| status_of(LockView { waiters: 0, ..it }))
                    .collect();
                let found = self
                    .table
                    .lock(self.now_ms(), hash, &key)
                    .map(|lock| LockStatus {
                        co_holders,
                        ..status_of(lock)
                    });
                // Ignore a failed send: the admin server may have timed out and dropped the
                // receiver.
                let _ = reply.try_send(found.into_iter().collect());
            }
            ShardQuery::Locks {
                wanted: LockFilter::Hottest { limit, prefix },
                reply,
            } => self
                .inspection
                .begin_scan(limit, prefix, Scanned::All, reply),
            ShardQuery::Locks {
                wanted: LockFilter::Contended(limit),
                reply,
            } => self
                .inspection
                .begin_scan(limit, Box::default(), Scanned::Contended, reply),
            ShardQuery::Clients { ids, reply } => {
                let known = ids.into_iter().filter_map(|id| self.clients.status(id));
                let _ = reply.try_send(known.collect());
            }
            ShardQuery::Expiries { reply } => {
                let _ = reply.try_send(self.inspection.expiries.iter().cloned().collect());
            }
            ShardQuery::Rooms { reply } => drop(reply.try_send(self.room_status())),
            ShardQuery::EditRoom { name, edit, reply } => self.edit_room(&name, *edit, reply),
            ShardQuery::Release { wanted, reply } => self.force_release(wanted, reply),
        }
    }
}

impl Inspection {
    fn begin_scan(
        &mut self,
        limit: usize,
        prefix: Box<[u8]>,
        scanned: Scanned,
        reply: SyncSender<Vec<LockStatus>>,
    ) {
        if self.scans.len() < PENDING_QUERIES_MAX {
            self.scans.push_back(Scan {
                next: 0,
                limit,
                prefix,
                scanned,
                hottest: BTreeMap::new(),
                reply,
            });
        }
    }

    /// Records an expiry for the dashboard.
    pub(super) fn record_expiry(&mut self, unix_ms: u64, command: Command<'_>) {
        let (Command::Expire { token, .. } | Command::ExpireSet { token, .. }) = command else {
            return;
        };
        let expiries = &mut self.expiries;
        if expiries.len() == EVENTS_KEPT {
            expiries.pop_front();
        }
        expiries.push_back(Expiry {
            at_ms: unix_ms,
            key: String::from_utf8_lossy(command.key()).into_owned(),
            token,
        });
    }

    /// Continues the oldest admin query that scans the lock table. Returns whether work remains.
    pub(super) fn scan(&mut self, now_ms: u64, table: &LockTable, locks: u32) -> bool {
        let Some(scan) = self.scans.front_mut() else {
            return false;
        };
        let next = |from| match scan.scanned {
            Scanned::Contended => table.next_contended(from).unwrap_or(u32::MAX),
            Scanned::All => from,
        };
        for _ in 0..locks {
            let index = next(scan.next);
            scan.next = index.saturating_add(1);
            if index >= table.index_bound() {
                break;
            }
            let found = table.locks_at(now_ms, index..scan.next).next();
            let Some((_, lock)) = found.filter(|(_, it)| it.key.starts_with(&scan.prefix)) else {
                continue;
            };
            let heat = (count(lock.waiters), lock.held_for_ms, index);
            let is_full = scan.hottest.len() >= scan.limit;
            let coolest = scan.hottest.first_key_value();
            if is_full && coolest.is_none_or(|(coolest, _)| *coolest >= heat) {
                continue;
            }
            if is_full {
                scan.hottest.pop_first();
            }
            scan.hottest
                .insert(heat, status(table, &self.credentials, lock));
        }
        if scan.next < table.index_bound() {
            return true;
        }
        if let Some(scan) = self.scans.pop_front() {
            let _ = scan
                .reply
                .try_send(scan.hottest.into_values().rev().collect());
        }
        !self.scans.is_empty()
    }
}

fn count(waiters: usize) -> u32 {
    u32::try_from(waiters).unwrap_or(u32::MAX)
}

fn status(table: &LockTable, credentials: &Credentials, lock: LockView<'_>) -> LockStatus {
    let waiters = table
        .waiters(lock.key_hash, lock.key)
        .take(lock.waiters.min(WAITERS_LISTED_MAX));
    LockStatus {
        key: String::from_utf8_lossy(lock.key).into_owned(),
        state: match lock.state {
            LockState::Granting => "granting",
            LockState::Held => "held",
            LockState::Releasing { .. } => "releasing",
            LockState::Expiring { .. } => "expiring",
        }
        .to_owned(),
        mode: lock.max_holders.to_string(),
        holders: count(lock.holders),
        co_holders: Vec::new(),
        token: lock.token,
        held_ms: lock.held_for_ms,
        lease_ms: lock.lease_ms,
        lease_left_ms: lock.lease_left_ms,
        waiting: count(lock.waiters),
        holder: describe(
            credentials,
            lock.credential,
            lock.attempt.map(|it| it.owner),
        ),
        waiters: waiters
            .map(|(origin, owner)| {
                // A key set's reservation has no connection, but its owner includes the credential.
                let id = owner.map_or(origin.credential(), |it| Credential::id_in(it.client));
                describe(credentials, id, owner)
            })
            .collect(),
    }
}
