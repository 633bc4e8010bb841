//! The fake's lock table. It follows `docs/reference/client-protocol.md`.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use ticketing_protocol::extension::{
    Dismissal, ExtAcquire, ExtReply, ExtRequest, MaxHolders, Position, Reason, Sequence, Target,
    VERSION,
};
use ticketing_protocol::{ErrorCode, Reply, Request, SLOT_UNKNOWN};
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::Instant;

use super::FakeFailure;

pub(super) type Connection = UnboundedSender<ExtReply>;

const TERM: u64 = 1;
const POSITION_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Table {
    pub(super) failures: VecDeque<FakeFailure>,
    owners: HashMap<u64, Owner>,
    locks: HashMap<Vec<u8>, Lock>,
    deadlines: BTreeSet<(Instant, u64)>,
    /// The end and the reason of each key's last dismissal.
    dismissals: HashMap<Vec<u8>, (Instant, Reason)>,
    /// When to check the position of each owner that watches it, and the last one reported.
    watchers: VecDeque<(Instant, u64, u32)>,
    last_owner: u64,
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
    /// When an acquire first had to wait, and the number of grants since.
    progress: Option<(Instant, u32)>,
}

impl Lock {
    fn admit_head(&mut self) -> Option<u64> {
        let head = *self.waiters.front()?;
        let mut all = self.holders.iter().chain(Some(&head));
        all.all(|(_, mode)| mode.allows(self.holders.len() + 1))
            .then(|| {
                self.holders.extend(self.waiters.pop_front());
                self.progress.iter_mut().for_each(|it| it.1 += 1);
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
            // Only a gateway uses rooms.
            ExtRequest::Room { request_id, .. } => Reply::Busy { request_id }.into(),
            ExtRequest::Acquire(it) => match (self.failure_of(&it), it.request_id) {
                (None, _) => return self.acquire(connection, &it),
                (Some(FakeFailure::Held), request_id) => ExtReply::Held { request_id },
                (Some(FakeFailure::Overloaded), request_id) => Reply::Busy { request_id }.into(),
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
        let watcher = self.watchers.front().map(|it| it.0);
        self.deadlines
            .first()
            .map(|it| it.0)
            .into_iter()
            .chain(watcher)
            .min()
    }

    pub(super) fn expire(&mut self) {
        while let Some(&(deadline, id)) = self.deadlines.first()
            && deadline <= Instant::now()
        {
            self.end(&[id], timed_out);
        }
        while let Some(&(due, id, ahead)) = self.watchers.front()
            && due <= Instant::now()
        {
            self.watchers.pop_front();
            self.report_position(id, Some(ahead), true);
        }
    }

    /// Sends Queued if the owner is waiting and is not at `last_ahead`.
    fn report_position(&mut self, id: u64, last_ahead: Option<u32>, watches: bool) -> Option<()> {
        let (owner, now) = (self.owners.get(&id)?, Instant::now());
        let lock = self.locks.get_mut(&owner.keys.get(owner.reserved)?.0)?;
        let ahead = lock.waiters.iter().position(|it| it.0 == id)? as u32;
        let (since, grants) = *lock.progress.get_or_insert((now, 0));
        let wait_ms = ((now - since) * (ahead + 1))
            .checked_div(grants)
            .map(|it| it.as_millis() as u32);
        self.watchers
            .extend(watches.then_some((now + POSITION_INTERVAL, id, ahead)));
        let queued = ExtReply::Queued {
            request_id: owner.request_id,
            sequence: Sequence {
                term: TERM,
                arrival: id,
            },
            position: Position { ahead, wait_ms },
        };
        (last_ahead != Some(ahead)).then(|| _ = owner.connection.send(queued))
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
        match self.owners.get(&id).filter(|it| it.token.is_none()) {
            None => {}
            Some(_) if acquire.wait_ms == 0 => self.end(&[id], |_| ExtReply::Held { request_id }),
            Some(_) => _ = self.report_position(id, None, acquire.sharing.watches_position),
        }
    }

    /// Queues an owner for its next key, or grants it if it has them all.
    fn advance(&mut self, id: u64) {
        let owner = self.owners.get_mut(&id).expect("the owner exists");
        if let Some((key, mode)) = owner.keys.get(owner.reserved).cloned() {
            if let Some(&(until, reason)) = self.dismissals.get(&key)
                && owner.dismissible
                && Instant::now() < until
            {
                return self.end(&[id], |it| dismissed(it, reason));
            }
            self.locks
                .entry(key.clone())
                .or_default()
                .waiters
                .push_back((id, mode));
            return self.admit(&key);
        }
        let token = next_token();
        owner.token = Some(token);
        let _ = owner.connection.send(ExtReply::Acquired {
            request_id: owner.request_id,
            token,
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
            let modes = Vec::from_iter(keys.iter().map(|it| it.1));
            let mut waiters = Vec::new();
            for (_, (key, _)) in (0..).zip(keys).filter(|it| dismissal.selects(it.0, &modes)) {
                let earlier = self.dismissals.remove(key).map(|it| it.0);
                let until = Instant::now() + Duration::from_millis(dismissal.duration_ms.into());
                self.dismissals.extend(
                    dismissal
                        .reason
                        .map(|it| (key.clone(), (earlier.unwrap_or(until).max(until), it))),
                );
                waiters.extend(
                    self.locks[key]
                        .waiters
                        .iter()
                        .map(|it| it.0)
                        .filter(|id| self.owners[id].dismissible),
                );
            }
            if let Some(reason) = dismissal.reason {
                self.end(&waiters, |it| dismissed(it, reason));
            }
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

fn dismissed(owner: &Owner, reason: Reason) -> ExtReply {
    ExtReply::Dismissed {
        request_id: owner.request_id,
        key_index: owner.reserved as u8,
        reason,
    }
}

/// The Unix time in microseconds, or more if this process has issued that already.
fn next_token() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let now_us = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64;
    NEXT.fetch_max(now_us, Ordering::Relaxed);
    NEXT.fetch_add(1, Ordering::Relaxed)
}
