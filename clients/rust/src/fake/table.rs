//! The fake's lock table. It follows `docs/reference/client-protocol.md`.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use ticketing_protocol::extension::{
    Dismissal, ExtAcquire, ExtReply, ExtRequest, MaxHolders, Sequence, Target, VERSION,
};
use ticketing_protocol::{ErrorCode, Reply, Request, SLOT_UNKNOWN};
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::Instant;

use super::FakeFailure;

pub(super) type Connection = UnboundedSender<ExtReply>;

const TERM: u64 = 1;

#[derive(Default)]
pub(super) struct Table {
    pub(super) failures: VecDeque<FakeFailure>,
    owners: HashMap<u64, Owner>,
    locks: HashMap<Vec<u8>, Lock>,
    deadlines: BTreeSet<(Instant, u64)>,
    last_owner: u64,
    last_token: u64,
}

/// An acquire that is waiting or granted.
struct Owner {
    connection: Connection,
    request_id: u64,
    acquire_id: u64,
    keys: Vec<(Vec<u8>, MaxHolders)>,
    /// How many of the keys it holds or has reserved. It waits for the next one.
    reserved: usize,
    dismissible: bool,
    lease: Duration,
    arrived_at: Instant,
    /// The end of the wait, and then of the lease.
    deadline: Instant,
    token: Option<u64>,
}

#[derive(Default)]
struct Lock {
    holders: Vec<(u64, MaxHolders)>,
    waiters: VecDeque<(u64, MaxHolders)>,
}

impl Lock {
    fn admit_head(&mut self) -> Option<u64> {
        let head = *self.waiters.front()?;
        let mut all = self.holders.iter().chain(Some(&head));
        all.all(|(_, mode)| mode.allows(self.holders.len() + 1))
            .then(|| {
                self.holders.extend(self.waiters.pop_front());
                head.0
            })
    }
}

impl Table {
    pub(super) fn handle(&mut self, connection: &Connection, request: ExtRequest<'_>) {
        let reply = match request {
            ExtRequest::Hello { .. } => ExtReply::Hello {
                version: VERSION,
                term: TERM,
                slot: SLOT_UNKNOWN,
            },
            ExtRequest::Ping => ExtReply::Pong,
            ExtRequest::Acquire(it) => match (self.failure_of(&it), it.request_id) {
                (None, _) => return self.acquire(connection, &it),
                (Some(FakeFailure::Busy), request_id) => Reply::Busy { request_id }.into(),
                (Some(FakeFailure::TimedOut), request_id) => Reply::TimedOut { request_id }.into(),
                (Some(FakeFailure::Indeterminate), request_id) => {
                    Reply::Indeterminate { request_id }.into()
                }
            },
            ExtRequest::Cancel {
                request_id,
                acquire_id,
                ..
            } => {
                let is_owner = |it: &Owner| {
                    it.acquire_id == acquire_id && it.connection.same_channel(connection)
                };
                if let Some((&id, _)) = self.owners.iter().find(|(_, it)| is_owner(it)) {
                    self.end(&[id], |it| ExtReply::Stale {
                        request_id: it.request_id,
                    });
                }
                ExtReply::Cancelled { request_id }
            }
            ExtRequest::Dismiss {
                request_id,
                token,
                target,
                dismissal,
            } => self
                .release(request_id, token, target, Some(dismissal))
                .into(),
            ExtRequest::V3(Request::Release {
                request_id,
                token,
                key,
            }) => self
                .release(request_id, token, Target::Key(key), None)
                .into(),
            ExtRequest::V3(Request::ReleaseSet {
                request_id,
                token,
                keys,
            }) => self
                .release(request_id, token, Target::Set(keys), None)
                .into(),
            ExtRequest::V3(other) => {
                panic!("the fake needs the protocol extension, but got {other:?}")
            }
        };
        let _ = connection.send(reply);
    }

    pub(super) fn lose(&mut self, key: &[u8]) {
        self.end(&Vec::from_iter(self.granted(key)), timed_out);
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|it| it.0)
    }

    pub(super) fn expire(&mut self) {
        while let Some(&(deadline, id)) = self.deadlines.first()
            && deadline <= Instant::now()
        {
            self.end(&[id], timed_out);
        }
    }

    fn failure_of(&mut self, acquire: &ExtAcquire<'_>) -> Option<FakeFailure> {
        match acquire.attempt {
            1 => self.failures.pop_front(),
            // Connections never fail, so only a scripted Indeterminate causes a resume.
            _ => Some(FakeFailure::Indeterminate),
        }
    }

    fn acquire(&mut self, connection: &Connection, acquire: &ExtAcquire<'_>) {
        self.last_owner += 1;
        let (id, request_id, now) = (self.last_owner, acquire.request_id, Instant::now());
        let keys = acquire.target.keys().map(Vec::from);
        let owner = Owner {
            connection: connection.clone(),
            request_id,
            acquire_id: acquire.acquire_id,
            keys: keys.zip(acquire.sharing.modes.0).collect(),
            reserved: 0,
            dismissible: acquire.sharing.dismissible,
            lease: Duration::from_secs(acquire.lease_s.into()),
            arrived_at: now,
            deadline: now + Duration::from_millis(acquire.wait_ms.into()),
            token: None,
        };
        self.deadlines.insert((owner.deadline, id));
        self.owners.insert(id, owner);
        self.advance(id);
        let owner = &self.owners[&id];
        match owner.keys.get(owner.reserved) {
            None => {}
            Some(_) if acquire.wait_ms == 0 => {
                self.end(&[id], |_| Reply::Busy { request_id }.into())
            }
            Some((key, _)) => {
                let _ = connection.send(ExtReply::Queued {
                    request_id,
                    sequence: Sequence {
                        term: TERM,
                        arrival: id,
                    },
                    ahead: self.locks[key].waiters.len() as u32 - 1,
                });
            }
        }
    }

    /// Queues an owner for its next key, or grants it if it has them all.
    fn advance(&mut self, id: u64) {
        let owner = self.owners.get_mut(&id).expect("the owner exists");
        if let Some((key, mode)) = owner.keys.get(owner.reserved).cloned() {
            self.locks
                .entry(key.clone())
                .or_default()
                .waiters
                .push_back((id, mode));
            return self.admit(&key);
        }
        self.last_token += 1;
        owner.token = Some(self.last_token);
        let _ = owner.connection.send(ExtReply::Acquired {
            request_id: owner.request_id,
            token: self.last_token,
            queued_ms: owner.arrived_at.elapsed().as_millis() as u32,
        });
        self.deadlines.remove(&(owner.deadline, id));
        owner.deadline = Instant::now() + owner.lease;
        self.deadlines.insert((owner.deadline, id));
    }

    fn admit(&mut self, key: &[u8]) {
        while let Some(id) = self.locks.get_mut(key).and_then(Lock::admit_head) {
            self.owners.get_mut(&id).expect("the owner exists").reserved += 1;
            self.advance(id);
        }
        if self.locks.get(key).is_some_and(|it| it.holders.is_empty()) {
            self.locks.remove(key);
        }
    }

    fn release(
        &mut self,
        request_id: u64,
        token: u64,
        target: Target<'_>,
        dismissal: Option<Dismissal>,
    ) -> Reply {
        let holders = target.keys().flat_map(|key| self.granted(key));
        let Some(id) = { holders }.find(|id| self.owners[id].token == Some(token)) else {
            return Reply::NotFound { request_id };
        };
        let keys = &self.owners[&id].keys;
        if !keys.iter().map(|it| &*it.0).eq(target.keys()) {
            return Reply::Error {
                request_id,
                code: ErrorCode::GroupMismatch,
            };
        }
        if let Some(dismissal) = dismissal {
            let selected = (0..)
                .zip(keys)
                .filter(|(index, (_, mode))| dismissal.selects(*index) && mode.is_exclusive());
            let waiters = selected
                .flat_map(|(_, (key, _))| &self.locks[key].waiters)
                .map(|it| it.0);
            let dismissed = Vec::from_iter(waiters.filter(|id| self.owners[id].dismissible));
            self.end(&dismissed, |it| ExtReply::Dismissed {
                request_id: it.request_id,
                key_index: it.reserved as u8,
                reason: dismissal.reason,
            });
        }
        self.end(&[id], timed_out);
        match target {
            Target::Key(_) => Reply::Released { request_id },
            Target::Set(_) => Reply::SetReleased { request_id },
        }
    }

    fn granted(&self, key: &[u8]) -> impl Iterator<Item = u64> {
        let holders = self.locks.get(key).into_iter().flat_map(|it| &it.holders);
        holders
            .map(|it| it.0)
            .filter(|id| self.owners[id].token.is_some())
    }

    /// Removes owners, and only then admits others. Those that are still waiting get `reply`.
    fn end(&mut self, ids: &[u64], reply: impl Fn(&Owner) -> ExtReply) {
        let mut freed = BTreeSet::new();
        for &id in ids {
            let owner = self.owners.remove(&id).expect("the owner exists");
            self.deadlines.remove(&(owner.deadline, id));
            if owner.token.is_none() {
                let _ = owner.connection.send(reply(&owner));
            }
            for (key, _) in owner.keys {
                if let Some(lock) = self.locks.get_mut(&key) {
                    lock.holders.retain(|it| it.0 != id);
                    lock.waiters.retain(|it| it.0 != id);
                    freed.insert(key);
                }
            }
        }
        freed.iter().for_each(|key| self.admit(key));
    }
}

fn timed_out(owner: &Owner) -> ExtReply {
    let request_id = owner.request_id;
    Reply::TimedOut { request_id }.into()
}
