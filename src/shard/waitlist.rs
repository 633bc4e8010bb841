//! Requests that wait outside the lock table.

use std::collections::{BTreeMap, BTreeSet};

use crate::locks::Origin;

use super::requests::Request;

/// Holds requests in insertion order, each for at most `TIMEOUT_MS` after it arrived at the node.
/// Forwarding delays some requests, so deadlines are not in insertion order.
#[derive(Default)]
pub(super) struct Waitlist<const TIMEOUT_MS: u64> {
    last_id: u64,
    requests: BTreeMap<u64, Request<'static>>,
    by_arrival: BTreeSet<(u64, u64)>,
    by_origin: BTreeMap<Origin, u64>,
}

impl<const TIMEOUT_MS: u64> Waitlist<TIMEOUT_MS> {
    pub fn len(&self) -> usize {
        self.requests.len()
    }

    /// Adds a request and returns its ID, which is never reused.
    pub fn push(&mut self, request: Request<'_>) -> u64 {
        self.last_id += 1;
        let (id, key) = (self.last_id, request.key.into_owned().into());
        self.by_arrival.insert((request.arrived_ms, id));
        self.by_origin.insert(request.origin, id);
        self.requests.insert(id, Request { key, ..request });
        id
    }

    pub fn remove(&mut self, id: u64) -> Option<Request<'static>> {
        let request = self.requests.remove(&id)?;
        self.by_arrival.remove(&(request.arrived_ms, id));
        self.by_origin.remove(&request.origin);
        Some(request)
    }

    pub fn cancel(&mut self, origin: Origin) {
        if let Some(&id) = self.by_origin.get(&origin) {
            self.remove(id);
        }
    }

    pub fn take_all(&mut self) -> Vec<Request<'static>> {
        self.by_arrival.clear();
        self.by_origin.clear();
        std::mem::take(&mut self.requests).into_values().collect()
    }

    pub fn next_deadline_ms(&self) -> Option<u64> {
        self.by_arrival.first().map(|(at_ms, _)| at_ms + TIMEOUT_MS)
    }

    pub fn pop_due(&mut self, now_ms: u64) -> Option<Request<'static>> {
        let &(arrived_ms, id) = self.by_arrival.first()?;
        (arrived_ms + TIMEOUT_MS <= now_ms).then(|| self.remove(id))?
    }
}
