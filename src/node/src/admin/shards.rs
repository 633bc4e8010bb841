//! Blocking queries from the admin server to the shards.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use ticketing_core::channels::inspect::{
    ClientStatus, Expiry, ForceReleaseResult, GrantFilter, LockFilter, LockStatus, RoomEdit,
    ShardQuery,
};
use ticketing_core::channels::messages::ToShard;
use ticketing_core::channels::{Sender, shard_of};
use ticketing_core::locks::key_hash;
use ticketing_core::metrics::cluster_view::ClusterView;
use ticketing_core::rooms::RoomResult;

use super::rooms::Rooms;
use crate::limits::EVENTS_KEPT;

/// The admin server's handle to the shards.
#[derive(Clone, Debug)]
pub struct Shards {
    /// One channel per shard, indexed by shard ID.
    pub to_shards: Vec<Sender<ToShard>>,
    /// Seed of the hash that assigns keys to shards.
    pub key_seed: u64,
    /// The published cluster state; `None` in single mode.
    pub cluster: Option<Arc<ClusterView>>,
}

impl Shards {
    /// Returns the selected locks, hottest first, or `None` if a shard does not reply in time.
    #[must_use]
    pub fn locks(&self, wanted: &LockFilter, within: Duration) -> Option<Vec<LockStatus>> {
        let make_query = |reply| ShardQuery::Locks {
            wanted: wanted.clone(),
            reply,
        };
        let mut all = self.query_all(make_query, within)?;
        all.sort_by(|a, b| b.heat().cmp(&a.heat()).then_with(|| a.key.cmp(&b.key)));
        if let LockFilter::Hottest { limit, .. } | LockFilter::Contended(limit) = wanted {
            all.truncate(*limit);
        }
        let clients = all.iter_mut().flat_map(|lock| {
            let co_holders = lock.co_holders.iter_mut().map(|it| &mut it.holder);
            lock.waiters
                .iter_mut()
                .chain([&mut lock.holder])
                .chain(co_holders)
        });
        self.identify(clients.flatten().collect(), within)?;
        Some(all)
    }

    /// Fills in the names and addresses that any shard knows.
    fn identify(&self, clients: Vec<&mut ClientStatus>, within: Duration) -> Option<()> {
        if clients.is_empty() {
            return Some(());
        }
        let ids: HashSet<String> = clients.iter().map(|client| client.id.clone()).collect();
        let make_query = |reply| ShardQuery::Clients {
            ids: ids.iter().cloned().collect(),
            reply,
        };
        let mut known = self.query_all(make_query, within)?;
        // A client may have reconnected to another shard, so let open connections win.
        known.sort_by_key(|client| client.connected);
        let known: HashMap<_, _> = known.iter().map(|client| (&client.id, client)).collect();
        for client in clients {
            if let Some(known) = known.get(&client.id) {
                *client = ClientStatus {
                    credential: client.credential.take(),
                    ..(*known).clone()
                };
            }
        }
        Some(())
    }

    /// Returns recent lease expiries, newest first, or `None` if a shard does not reply in time.
    #[must_use]
    pub fn expiries(&self, within: Duration) -> Option<Vec<Expiry>> {
        let mut all = self.query_all(|reply| ShardQuery::Expiries { reply }, within)?;
        all.sort_by_key(|expiry| (Reverse(expiry.at_ms), Reverse(expiry.token)));
        // An expired key set is reported by each of its shards, so deduplicate by fencing token.
        let mut seen = HashSet::new();
        all.retain(|expiry| seen.insert(expiry.token));
        all.truncate(EVENTS_KEPT);
        Some(all)
    }

    /// Returns `None` if a shard does not reply in time.
    #[must_use]
    pub fn rooms(&self, within: Duration) -> Option<Rooms> {
        let mut rooms = self.query_all(|reply| ShardQuery::Rooms { reply }, within)?;
        rooms.sort_by(|a, b| a.name.cmp(&b.name));
        Some(Rooms { rooms })
    }

    /// Returns `None` if the outcome is unknown.
    pub(super) fn edit_room(
        &self,
        name: &str,
        edit: &RoomEdit,
        within: Duration,
    ) -> Option<RoomResult> {
        let make_query = |reply| ShardQuery::EditRoom {
            name: name.to_owned(),
            edit: edit.clone().into(),
            reply,
        };
        query(self.owner_of(name.as_bytes()), make_query, within)?.pop()
    }

    fn owner_of(&self, key: &[u8]) -> &[Sender<ToShard>] {
        let shard = usize::from(shard_of(key_hash(self.key_seed, key), self.to_shards.len()));
        &self.to_shards[shard..=shard]
    }

    /// Sends a query to every shard and concatenates the replies.
    fn query_all<T>(
        &self,
        make_query: impl Fn(SyncSender<Vec<T>>) -> ShardQuery,
        within: Duration,
    ) -> Option<Vec<T>> {
        let replies = query(&self.to_shards, make_query, within)?;
        Some(replies.into_iter().flatten().collect())
    }

    /// Releases locks on behalf of their holders. Returns `None` if the outcome is unknown.
    #[must_use]
    pub fn force_release(
        &self,
        wanted: &GrantFilter,
        within: Duration,
    ) -> Option<ForceReleaseResult> {
        use ForceReleaseResult::Released;
        let shards = match wanted {
            GrantFilter::One { key, .. } => self.owner_of(key),
            GrantFilter::All { .. } => &self.to_shards,
        };
        let make_query = |reply| ShardQuery::Release {
            wanted: wanted.clone(),
            reply,
        };
        let results = query(shards, make_query, within)?;
        results.into_iter().reduce(|a, b| match (a, b) {
            (
                Released { count, more },
                Released {
                    count: other,
                    more: also,
                },
            ) => Released {
                count: count + other,
                more: more || also,
            },
            (Released { .. }, failure) | (failure, _) => failure,
        })
    }

    #[must_use]
    pub fn leader_slot(&self) -> Option<u8> {
        self.cluster.as_ref()?.get().leader_slot
    }
}

/// Returns each shard's reply, or `None` if one does not reply in time.
fn query<T>(
    shards: &[Sender<ToShard>],
    make_query: impl Fn(SyncSender<T>) -> ShardQuery,
    within: Duration,
) -> Option<Vec<T>> {
    let until = Instant::now() + within;
    let mut receivers = Vec::new();
    for to_shard in shards {
        let (reply, receiver) = sync_channel(1);
        to_shard
            .try_send(ToShard::ShardQuery(make_query(reply)))
            .ok()?;
        receivers.push(receiver);
    }
    let left = || until.saturating_duration_since(Instant::now());
    receivers
        .iter()
        .map(|it| it.recv_timeout(left()).ok())
        .collect()
}
