//! Limits on the locks that one named credential may hold across all shards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// A credential's share of the node's lock tables.
#[derive(Clone, Debug)]
pub struct Quota {
    /// Its holders on all shards, including those being granted but not those being released.
    pub holders: Arc<AtomicU64>,
    /// At this many holders, its acquires get Busy when their turn comes.
    pub holders_max: u64,
    /// Whether it also keeps to half of a shard's limit, which the cluster's smallest member can lower.
    pub is_default: bool,
}

/// One table's holders by credential ID. Credential 0 is unlimited, and not counted.
#[derive(Default)]
pub struct Quotas {
    /// Also covers the credentials that this node does not know, because a reload may add them.
    local: BTreeMap<u32, u64>,
    shared: BTreeMap<u32, Quota>,
}

impl Quotas {
    /// Counts a holder, unless the credential is at its limit.
    pub fn try_add(&mut self, credential: u32, locks_total: usize) -> bool {
        let fits = self.shared.get(&credential).is_none_or(|quota| {
            let limit = match quota.is_default {
                true => quota.holders_max.min(locks_total.div_ceil(2) as u64),
                false => quota.holders_max,
            };
            let next = |holders| (holders < limit).then_some(holders + 1);
            quota.holders.fetch_update(Relaxed, Relaxed, next).is_ok()
        });
        if fits && credential != 0 {
            *self.local.entry(credential).or_default() += 1;
        }
        fits
    }

    /// Changes the credential's count, whatever its limit.
    pub fn add(&mut self, credential: u32, change: i64) {
        if credential != 0 && change != 0 {
            let local = self.local.entry(credential).or_default();
            *local = local.strict_add_signed(change);
            if let Some(quota) = self.shared.get(&credential) {
                quota.holders.fetch_add(change.cast_unsigned(), Relaxed);
            }
        }
    }

    /// Each credential's holders in this table.
    pub fn counts(&self) -> impl Iterator<Item = (u32, u64)> {
        self.local
            .iter()
            .map(|(&credential, &holders)| (credential, holders))
    }

    /// Moves this table's holders from the present quotas, which it returns, to `new`.
    pub fn replace(&mut self, new: BTreeMap<u32, Quota>) -> BTreeMap<u32, Quota> {
        for (credential, &holders) in &self.local {
            let [from, to] = [&self.shared, &new].map(|it| Some(&it.get(credential)?.holders));
            // Other shards must not see a count change that a reload merely keeps.
            if from.map(Arc::as_ptr) != to.map(Arc::as_ptr) {
                from.inspect(|it| _ = it.fetch_sub(holders, Relaxed));
                to.inspect(|it| _ = it.fetch_add(holders, Relaxed));
            }
        }
        std::mem::replace(&mut self.shared, new)
    }
}
