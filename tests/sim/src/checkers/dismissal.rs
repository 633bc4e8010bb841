//! Only a key's current holder dismisses its waiters, and only those that opted in. A lasting dismissal
//! applies until its duration ends, the key is reopened or the leader steps down, and no longer
//! (docs/reference/client-protocol.md, "Dismissal").

use std::collections::BTreeMap;
use std::rc::Rc;

use ticketing_core::channels::messages::LeaderState;
use ticketing_core::locks::{Dismissal, Owner, key_hash, shard_of};

use super::history::History;
use super::{CATCH_UP_US, Check};
use crate::host::Process;
use crate::messages::{Operation, Request, Verdict, keys_of};
use crate::plan::MS;
use crate::world::events::Us;

/// Allowance for rounding and drift.
const DRIFT_US: Us = 30 * MS;

#[derive(Debug, Default)]
pub struct Dismissals {
    /// By node and key, the releases that selected it, unless their token was known to be stale.
    releases: BTreeMap<(usize, Rc<[u8]>), Vec<Release>>,
    /// The first request of each owner that reached any node.
    first_attempts: BTreeMap<Owner, u64>,
}

#[derive(Debug)]
struct Release {
    request: u64,
    token: u64,
    dismissal: Dismissal,
    arrived_us: Us,
    /// When its token was seen to have lost the key. It can have no effect after that.
    done_us: Option<Us>,
    /// When it got Released, which proves that it had its effect.
    confirmed_us: Option<Us>,
    /// When the node was first seen not to lead after `done_us`.
    forgotten_us: Option<Us>,
}

impl Dismissals {
    pub fn arrived(
        &mut self,
        node: usize,
        process: &Process,
        request: &Request,
        history: &History,
        now_us: Us,
    ) {
        if let Some(((_, _, Some(attempt)), _)) = request.acquires() {
            let first = self.first_attempts.entry(attempt.owner);
            first.or_insert(request.id);
        }
        let (Operation::Release { token }, Some(dismissal)) =
            (request.operation, request.dismissal)
        else {
            return;
        };
        let (keys, granted) = (keys_of(&request.name), history.grants().get(&token));
        for (index, key) in keys.iter().enumerate() {
            // A forged token may be granted later, in any mode.
            let is_selected = match dismissal.keys {
                0 => keys.len() == 1 || granted.is_none_or(|it| it.modes.0[index].is_exclusive()),
                mask => mask >> index & 1 == 1,
            };
            if is_selected && may_hold(process, key, token) {
                let releases = self.releases.entry((node, key.clone())).or_default();
                releases.push(Release {
                    request: request.id,
                    token,
                    dismissal,
                    arrived_us: now_us,
                    done_us: None,
                    confirmed_us: None,
                    forgotten_us: None,
                });
            }
        }
    }

    /// Call it after everything that a shard does.
    pub fn observe(&mut self, node: usize, process: &Process, shard: usize, now_us: Us) {
        let leads = matches!(process.shards[shard].leader_state(), LeaderState::Ready(_));
        let of_node = (node, Rc::default())..(node + 1, Rc::default());
        for ((_, key), releases) in self.releases.range_mut(of_node) {
            for release in releases.iter_mut().filter(|it| it.forgotten_us.is_none()) {
                if release.done_us.is_none() && !may_hold(process, key, release.token) {
                    release.done_us = Some(now_us);
                }
                let is_its_shard = || shard == shard_for(process, key);
                if !leads && release.done_us.is_some() && is_its_shard() {
                    release.forgotten_us = Some(now_us);
                }
            }
        }
    }

    pub fn released(&mut self, node: usize, request: &Request, now_us: Us) {
        for key in keys_of(&request.name) {
            let releases = self.releases.get_mut(&(node, key)).into_iter().flatten();
            for release in releases.filter(|it| it.request == request.id) {
                release.confirmed_us = Some(now_us);
            }
        }
    }

    /// Checks who dismissed an acquire.
    pub fn dismissed(
        &self,
        node: usize,
        request: &Request,
        key: &Rc<[u8]>,
        token: u64,
        history: &History,
    ) -> Check {
        let granted = history.grants().get(&token);
        let is_its_release = |it: &Release| it.token == token && it.dismissal.reason.is_some();
        let problem = if !request.sharing.dismissible {
            "it did not opt in"
        } else if !granted.is_some_and(|it| it.keys.contains(key)) {
            "that token never held the key"
        } else if !self.of(node, key).iter().any(is_its_release) {
            "no current release selected the key"
        } else {
            return Ok(());
        };
        Err(format!("{request} was dismissed by {token}, but {problem}"))
    }

    /// Checks when an acquire was dismissed, and returns the kind of dismissal that explains it.
    pub fn explain(
        &self,
        node: usize,
        request: &Request,
        key: &Rc<[u8]>,
        arrived_us: Us,
    ) -> Result<&'static str, String> {
        let Some(((_, _, Some(attempt)), _)) = request.acquires() else {
            unreachable!("only an extended acquire is dismissible");
        };
        // A resume can inherit a dismissal that is still being carried out, in slices or across shards.
        let from_us = arrived_us.saturating_sub(Us::from(attempt.is_resume()) * CATCH_UP_US);
        let releases = self.of(node, key);
        let is_over = |it: &Release| {
            let mut reopens = releases.iter().filter(|it| it.dismissal.reason.is_none());
            let precedes = |at_us: Option<Us>| at_us.is_some_and(|at_us| at_us < from_us);
            precedes(it.forgotten_us)
                || reopens.any(|reopen| {
                    it.done_us.is_some_and(|at_us| at_us < reopen.arrived_us)
                        && precedes(reopen.confirmed_us)
                })
        };
        let dismissals = releases.iter().filter(|it| it.dismissal.reason.is_some());
        let kinds = dismissals.filter(|it| !is_over(it)).filter_map(|it| {
            let done_us = it.done_us.unwrap_or(arrived_us);
            let is_within = |ms: u64| from_us <= done_us + ms * MS + DRIFT_US;
            match () {
                _ if is_within(0) => Some((0, "dismissals of waiters")),
                _ if is_within(it.dismissal.duration_ms.into()) => Some((1, "lasting dismissals")),
                _ => None,
            }
        });
        kinds.min().map(|(_, kind)| kind).ok_or_else(|| {
            format!(
                "{request} was dismissed, but these had all ended by {arrived_us}: {releases:?}"
            )
        })
    }

    /// Checks that a new acquire was neither queued nor granted while a dismissal certainly lasted.
    pub fn admitted(
        &self,
        node: usize,
        request: &Request,
        verdict: Verdict,
        arrived_us: Us,
        now_us: Us,
    ) -> Check {
        let keys = keys_of(&request.name);
        let reached = match verdict {
            _ if !request.sharing.dismissible => return Ok(()),
            Verdict::Acquired { .. } => &keys[..],
            Verdict::Queued { .. } => &keys[..1],
            _ => return Ok(()),
        };
        let owner = request.acquires().and_then(|(_, it)| it.attempt());
        // Another attempt may have had a grant or a reservation, which this one takes over.
        if owner.is_none_or(|it| it.is_named() || self.first_attempts[&it.owner] != request.id) {
            return Ok(());
        }
        for releases in reached.iter().map(|key| self.of(node, key)) {
            let lasts = |it: &&Release| {
                let mut reopens = releases.iter().filter(|it| it.dismissal.reason.is_none());
                it.confirmed_us.is_some_and(|at_us| at_us < arrived_us)
                    && now_us + DRIFT_US < it.arrived_us + Us::from(it.dismissal.duration_ms) * MS
                    && it.done_us.is_some()
                    && it.forgotten_us.is_none()
                    && reopens.all(|reopen| reopen.done_us.is_some_and(|at| at < it.arrived_us))
            };
            if let Some(release) = releases.iter().find(lasts) {
                return Err(format!("{request} got {verdict:?} in spite of {release:?}"));
            }
        }
        Ok(())
    }

    /// A process that ends loses its dismissals, and its pending releases.
    pub fn ended(&mut self, node: usize) {
        self.releases.retain(|(of, _), _| *of != node);
    }

    fn of(&self, node: usize, key: &Rc<[u8]>) -> &[Release] {
        let releases = self.releases.get(&(node, key.clone()));
        releases.map_or(&[], Vec::as_slice)
    }
}

fn shard_for(process: &Process, key: &[u8]) -> usize {
    shard_of(key_hash(process.key_seed, key), process.shards.len()).into()
}

/// Whether a release of `token` may yet find that it holds the key.
fn may_hold(process: &Process, key: &[u8], token: u64) -> bool {
    let table = process.shards[shard_for(process, key)].table();
    let mut holders = table.holders(0, key_hash(process.key_seed, key), key);
    token > table.applied_token() || holders.any(|it| it.token == Some(token))
}
