//! Requests that wait outside the lock table.

use std::collections::{BTreeMap, BTreeSet};

use crate::locks::limits::KEY_BYTES_PER_WAITER;
use crate::locks::{Operation, Origin, Owner, Request};

use super::Setup;

/// Holds requests in insertion order, each until its own deadline.
#[derive(Default)]
pub(super) struct Waitlist {
    last_id: u64,
    requests: BTreeMap<u64, (u64, Request<'static>)>,
    by_deadline: BTreeSet<(u64, u64)>,
    by_origin: BTreeMap<Origin, u64>,
    by_owner: BTreeSet<(Owned, u64)>,
    resumes: usize,
    keys: usize,
    key_bytes: usize,
}

/// An owner with the hash of its first key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Owned {
    Acquire(Owner, u64),
    Cancel(Owner, u64),
}

impl Waitlist {
    /// A whole wait queue resumes at once, so resumes have their own count, up to the limit on waiters.
    pub fn has_capacity(&self, request: &Request<'_>, setup: &Setup) -> bool {
        let (count, limit) = match request.is_resume() {
            true => (
                self.resumes,
                setup.limits.parked.max(setup.table.waiters_total),
            ),
            false => (self.requests.len() - self.resumes, setup.limits.parked),
        };
        count + self.key_bytes / KEY_BYTES_PER_WAITER < limit
    }

    /// Adds a request under an ID that is higher than every earlier one.
    pub fn push(&mut self, deadline_ms: u64, request: &Request<'_>) {
        self.last_id += 1;
        let id = self.last_id;
        self.by_deadline.insert((deadline_ms, id));
        self.by_origin.insert(request.origin, id);
        self.by_owner
            .extend(owned(request).map(|owned| (owned, id)));
        self.resumes += usize::from(request.is_resume());
        self.keys += request.key_count();
        self.key_bytes += request.key.len();
        let (key, dismissal) = (request.key.to_vec().into(), request.dismissal.clone());
        self.requests.insert(
            id,
            (
                deadline_ms,
                Request {
                    key,
                    dismissal,
                    ..*request
                },
            ),
        );
    }

    pub fn len(&self) -> usize {
        self.requests.len()
    }

    pub fn key_count(&self) -> usize {
        self.keys
    }

    pub fn newest_id(&self) -> Option<u64> {
        self.requests.last_key_value().map(|(id, _)| *id)
    }

    /// Removes the oldest request, if its ID is at most `last_id`.
    pub fn pop_through(&mut self, last_id: u64) -> Option<Request<'static>> {
        let (&id, _) = self.requests.range(..=last_id).next()?;
        self.remove(id)
    }

    fn remove(&mut self, id: u64) -> Option<Request<'static>> {
        let (deadline_ms, request) = self.requests.remove(&id)?;
        self.by_deadline.remove(&(deadline_ms, id));
        self.by_origin.remove(&request.origin);
        if let Some(owned) = owned(&request) {
            self.by_owner.remove(&(owned, id));
        }
        self.resumes -= usize::from(request.is_resume());
        self.keys -= request.key_count();
        self.key_bytes -= request.key.len();
        Some(request)
    }

    pub fn cancel(&mut self, origin: Origin) {
        if let Some(&id) = self.by_origin.get(&origin) {
            self.remove(id);
        }
    }

    pub fn take_acquires(&mut self, (owner, key_hash): (Owner, u64)) -> Vec<Request<'static>> {
        self.take(Owned::Acquire(owner, key_hash))
    }

    pub fn take_cancels(&mut self, owner: Owner, key_hash: u64) -> Vec<Request<'static>> {
        self.take(Owned::Cancel(owner, key_hash))
    }

    pub fn take_all(&mut self) -> Vec<Request<'static>> {
        let old = std::mem::take(self);
        self.last_id = old.last_id;
        old.requests
            .into_values()
            .map(|(_, request)| request)
            .collect()
    }

    pub fn next_deadline_ms(&self) -> Option<u64> {
        self.by_deadline.first().map(|&(at_ms, _)| at_ms)
    }

    pub fn pop_due(&mut self, now_ms: u64) -> Option<Request<'static>> {
        let &(at_ms, id) = self.by_deadline.first()?;
        (at_ms <= now_ms).then(|| self.remove(id))?
    }

    fn take(&mut self, owned: Owned) -> Vec<Request<'static>> {
        let mut taken = Vec::new();
        while let Some(&(_, id)) = self.by_owner.range((owned, 0)..=(owned, u64::MAX)).next() {
            taken.extend(self.remove(id));
        }
        taken
    }
}

fn owned(request: &Request<'_>) -> Option<Owned> {
    match request.operation {
        Operation::Acquire { waiter, .. } => {
            Some(Owned::Acquire(waiter.attempt()?.owner, request.key_hash))
        }
        Operation::Cancel { owner, .. } => Some(Owned::Cancel(owner, request.key_hash)),
        Operation::Release { .. } => None,
    }
}
