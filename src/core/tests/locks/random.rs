//! Compares the table with the reference model on random histories, and checks invariants.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proptest::prelude::*;
use ticketing_core::locks::{
    Applied, Attempt, ClientId, Command, Dismissal, GrantRef, LockReply, LockState, LockTable,
    Operation, Origin, Outputs, Owner, Proposer, Reason, Refusal, Request, Sequence, Sharing,
    TableLimits, Waiter, held_locks, key_hash,
};

use crate::model::{Change, Key, Model, Reply};

const KEYS: usize = 4;
const READY_MS: u64 = 1_000;

#[derive(Clone, Debug)]
enum Step {
    Acquire {
        key: Key,
        wait_s: u8,
        lease_s: u8,
        ago_ms: u64,
    },
    /// An extended acquire. Attempt numbers arrive in any order.
    Attempt {
        key: Key,
        attempt: Attempt,
        wait_ms: u32,
        sharing: Sharing,
        ago_ms: u64,
    },
    Cancel {
        key: Key,
        attempt: Attempt,
    },
    /// Releases with a holder's fencing token plus `off`, so a non-zero `off` gives a wrong
    /// token.
    Release {
        key: Key,
        off: u64,
        pick: usize,
        dismissal: Option<Dismissal>,
        ago_ms: u64,
    },
    Disconnect {
        pick: usize,
    },
    Undelivered {
        pick: usize,
    },
    Apply {
        count: usize,
        gap: u64,
    },
    Pass {
        ms: u64,
    },
    Advance {
        ms: u64,
    },
    AdvanceToNext,
    Stop,
    Ready,
    /// Starts a snapshot capture, unless one is in progress.
    Capture,
    /// Reads the next chunk of locks for the snapshot in progress.
    Chunk {
        max_locks: u32,
    },
}

/// An owner's index, and one of its attempts. The first three are named, and have two senders.
fn attempt() -> impl Strategy<Value = (u32, Attempt)> {
    (0..7_u32, 1..3_u64, 0..4_u32, 1..3_u32).prop_map(|(owner, sender, request, send)| {
        let name = ClientId([owner as u8; 16]);
        let attempt = match owner {
            0..3 => crate::named(name, sender, request << 12 | send),
            _ => crate::attempt(owner.into(), 2 * request + send),
        };
        (owner, attempt)
    })
}

fn dismissal() -> impl Strategy<Value = Option<Dismissal>> {
    let of = |reason, duration_ms| {
        Some(Dismissal {
            keys: 0,
            duration_ms,
            reason: Reason::new(reason),
        })
    };
    prop_oneof![
        4 => Just(None),
        2 => Just(of("sold out", 0)),
        2 => (1..3_000_u16).prop_map(move |ms| of("sold out", ms)),
        // An empty reason reopens.
        2 => Just(of("", 0)),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let key = || prop_oneof![3 => Just(0), 1 => 0..KEYS];
    let wait_s = prop_oneof![1 => Just(0_u8), 3 => 1..4_u8, 2 => Just(30)];
    let ago_ms = || prop_oneof![3 => Just(0_u64), 1 => 0..300_u64, 1 => 0..1_400_u64];
    // A resume with another mode is refused, so an owner mostly keeps its own.
    let owner = (
        attempt(),
        prop_oneof![7 => Just(0), 1 => 1..4_u32],
        any::<(bool, bool)>(),
    )
        .prop_map(|((owner, attempt), change, (dismissible, watches))| {
            let mut sharing = crate::sharing(&[(owner + change) % 4], dismissible);
            sharing.watches_position = watches;
            (attempt, sharing)
        });
    prop_oneof![
        12 => (key(), wait_s, 1..4_u8, ago_ms()).prop_map(|(key, wait_s, lease_s, ago_ms)| {
            Step::Acquire { key, wait_s, lease_s, ago_ms }
        }),
        30 => (key(), owner, prop_oneof![Just(0), 1..900_u32, Just(30_000)], ago_ms())
            .prop_map(|(key, (attempt, sharing), wait_ms, ago_ms)| {
                Step::Attempt { key, attempt, wait_ms, ago_ms, sharing }
            }),
        4 => (key(), attempt()).prop_map(|(key, (_, attempt))| Step::Cancel { key, attempt }),
        9 => (key(), prop_oneof![4 => Just(0), 1 => 1..3_u64], ago_ms(), 0..3_usize, dismissal())
            .prop_map(|(key, off, ago_ms, pick, dismissal)| Step::Release { key, off, ago_ms, pick, dismissal }),
        2 => any::<usize>().prop_map(|pick| Step::Disconnect { pick }),
        2 => any::<usize>().prop_map(|pick| Step::Undelivered { pick }),
        10 => (1..5_usize, 1..4_u64).prop_map(|(count, gap)| Step::Apply { count, gap }),
        2 => (0..1_500_u64).prop_map(|ms| Step::Pass { ms }),
        4 => prop_oneof![0..20_u64, 0..1_500_u64].prop_map(|ms| Step::Advance { ms }),
        3 => Just(Step::AdvanceToNext),
        1 => Just(Step::Stop),
        2 => Just(Step::Ready),
        3 => Just(Step::Capture),
        4 => (1..3_u32).prop_map(|max_locks| Step::Chunk { max_locks }),
    ]
}

fn limits() -> impl Strategy<Value = TableLimits> {
    (
        1..6_usize,
        1..8_usize,
        1..=2 * KEYS,
        0..3_usize,
        prop_oneof![Just(50), 0..=500_u64],
    )
        .prop_map(
            |(waiters_per_key, waiters_total, locks_total, duplicate_releases, wait_margin_ms)| {
                TableLimits {
                    waiters_per_key,
                    waiters_total,
                    locks_total,
                    duplicate_releases,
                    wait_margin_ms,
                    origin_seed: 9,
                    ..TableLimits::default()
                }
            },
        )
}

/// The table, the model, and independent state for checking invariants.
struct World {
    table: LockTable,
    model: Model,
    out: Outputs,
    now_ms: u64,
    index: u64,
    requests: u64,
    log: VecDeque<Vec<u8>>,
    /// Delivered grants with their keys, in token order.
    delivered: Vec<(GrantRef, Key)>,
    pending: BTreeSet<Origin>,
    /// Pending version 3 acquires with a non-zero wait.
    waiting: BTreeMap<Origin, Key>,
    /// Each owner's first sequence number.
    sequences: BTreeMap<(Key, Owner), Sequence>,
    held: BTreeSet<(Key, u64)>,
    /// The earliest allowed expiry of each token.
    lease_over_ms: BTreeMap<u64, u64>,
    lease_ms: BTreeMap<u64, u32>,
    /// The locks that the snapshot in progress should contain, as (key, token, lease, remaining
    /// time).
    captured: Option<Vec<Held>>,
    captured_sum: u128,
    written: Vec<u8>,
}

type Held = (Key, u64, u32, u64);

impl World {
    fn new(limits: TableLimits) -> Self {
        let mut table = crate::checked_table(limits.clone());
        table.set_ready(READY_MS);
        Self {
            table,
            model: Model::new(limits, KEYS, READY_MS),
            out: Outputs::default(),
            now_ms: READY_MS,
            index: 0,
            requests: 0,
            log: VecDeque::new(),
            delivered: Vec::new(),
            pending: BTreeSet::new(),
            waiting: BTreeMap::new(),
            sequences: BTreeMap::new(),
            held: BTreeSet::new(),
            lease_over_ms: BTreeMap::new(),
            lease_ms: BTreeMap::new(),
            captured: None,
            captured_sum: 0,
            written: Vec::new(),
        }
    }

    fn step(&mut self, step: &Step) {
        let now = self.now_ms;
        match *step {
            Step::Acquire {
                key,
                wait_s,
                lease_s,
                ago_ms,
            } => {
                let (origin, arrived) = (self.origin(), now.saturating_sub(ago_ms));
                if wait_s > 0 {
                    self.waiting.insert(origin, key);
                }
                let (name, hash) = name(key);
                let request = crate::acquire(origin, arrived, hash, &name, wait_s, lease_s);
                self.table.execute(now, &request, &mut self.out);
                self.model.acquire(
                    now,
                    origin,
                    arrived,
                    key,
                    (wait_s.into(), Sharing::default()),
                    lease_s.into(),
                );
            }
            Step::Attempt {
                key,
                attempt,
                wait_ms,
                ago_ms,
                sharing,
            } => {
                let (origin, arrived) = (self.origin(), now.saturating_sub(ago_ms));
                let owner = attempt.owner;
                // Some attempts are sent before the Queued reply arrives.
                let sequence = self
                    .sequences
                    .get(&(key, owner))
                    .copied()
                    .filter(|_| attempt.number.get() % 3 != 0);
                let waiter = Waiter::Owned {
                    attempt,
                    sequence,
                    wait_ms,
                };
                let ((name, hash), out) = (name(key), &mut self.out);
                let mut request = crate::acquire(origin, arrived, hash, &name, waiter, 2);
                request.sharing = sharing;
                self.table.execute(now, &request, out);
                self.model
                    .acquire(now, origin, arrived, key, (waiter, sharing), 2);
                if let Some((_, LockReply::Queued { sequence, .. })) = out.replies.last() {
                    self.sequences.entry((key, owner)).or_insert(*sequence);
                }
            }
            Step::Cancel { key, attempt } => {
                let ((name, hash), origin) = (name(key), self.origin());
                let cancel = Operation::Cancel {
                    owner: attempt.owner,
                    attempt: attempt.is_named().then_some(attempt),
                };
                let request = Request::new(origin, now, hash, &name, cancel);
                self.table.execute(now, &request, &mut self.out);
                self.model.cancel(now, origin, key, attempt);
            }
            Step::Release {
                key,
                off,
                ago_ms,
                pick,
                dismissal,
            } => {
                let (origin, arrived) = (self.origin(), now.saturating_sub(ago_ms));
                let token = self
                    .model
                    .tokens(key)
                    .into_iter()
                    .cycle()
                    .nth(pick)
                    .unwrap_or(1)
                    + off;
                let (name, hash) = name(key);
                let mut request = crate::release(origin, arrived, hash, &name, token);
                request.dismissal = dismissal.map(Box::new);
                self.table.execute(now, &request, &mut self.out);
                self.model
                    .release(now, origin, arrived, key, token, dismissal);
            }
            Step::Disconnect { pick } => {
                let pending = self.model.pending();
                if let Some(&(origin, key)) = pending.get(pick % pending.len().max(1))
                    && self.table.disconnect(now, origin)
                {
                    self.model.disconnect(origin);
                    if self.model.can_grant(key) {
                        assert!(self.table.next_deadline_ms().is_some_and(|at| at <= now));
                        self.advance(now);
                    }
                    assert!(self.pending.remove(&origin));
                    self.waiting.remove(&origin);
                }
            }
            Step::Undelivered { pick } => {
                if !self.delivered.is_empty() {
                    // Pick a recent grant, since most older grants have already been released or
                    // have expired.
                    let at = self.delivered.len() - 1 - pick % self.delivered.len().min(KEYS);
                    let (grant, key) = self.delivered[at];
                    self.table.undelivered(now, grant, &mut self.out);
                    self.model.undelivered(now, key, grant.token());
                }
            }
            Step::Apply { count, gap } => {
                for _ in 0..count.min(self.log.len()) {
                    self.apply(gap);
                    self.compare(false);
                }
            }
            Step::Pass { ms } => self.now_ms += ms,
            Step::Advance { ms } => self.advance(now + ms),
            Step::AdvanceToNext => {
                self.advance(self.table.next_deadline_ms().unwrap_or(now).max(now))
            }
            Step::Stop => {
                self.table.stop_acquires(now, &mut self.out);
                self.model.stop();
            }
            Step::Ready => {
                self.table.set_ready(now);
                self.model.set_ready(now);
            }
            Step::Capture => self.capture(),
            Step::Chunk { max_locks } => self.chunk(max_locks),
        }
        self.compare(matches!(step, Step::Stop));
    }

    fn capture(&mut self) {
        if self.captured.is_some() {
            return;
        }
        let held = self.held.iter().map(|&(key, token)| {
            let left_ms = self.lease_over_ms[&token].saturating_sub(self.now_ms);
            (key, token, self.lease_ms[&token], left_ms)
        });
        self.captured = Some(held.collect());
        self.captured_sum = self.table.state_sum();
        self.table.begin_snapshot(self.now_ms);
    }

    fn chunk(&mut self, max_locks: u32) {
        let before = self.written.len();
        let chunk = self.table.snapshot_chunk(max_locks, &mut self.written);
        assert!(chunk.locks <= max_locks);
        let locks = held_locks(&self.written[before..]).count();
        assert_eq!(locks, chunk.locks as usize);
        if self.captured.is_none() {
            assert_eq!((chunk.locks, chunk.more), (0, false));
        } else if !chunk.more {
            self.check_capture();
        }
    }

    /// Checks that the snapshot matches the state when its capture began, and can be restored.
    fn check_capture(&mut self) {
        let mut expected = self
            .captured
            .take()
            .expect("a capture should be in progress");
        let mut restored = crate::checked_table(TableLimits::default());
        let mut written: Vec<Held> = held_locks(&self.written)
            .map(|lock| {
                let lock = lock.expect("the captured lock should decode");
                let hash = key_hash(0, lock.key);
                assert!(restored.restore_lock(5, hash, &lock));
                assert!(
                    !restored.restore_lock(5, hash, &lock),
                    "restored a duplicate key"
                );
                let view = restored
                    .holders(5, hash, lock.key)
                    .find(|it| it.token == Some(lock.token))
                    .expect("the restored lock should exist");
                assert_eq!(
                    (view.token, view.lease_ms),
                    (Some(lock.token), lock.lease_ms)
                );
                (
                    number(lock.key),
                    lock.token,
                    lock.lease_ms,
                    lock.left_ms.into(),
                )
            })
            .collect();
        written.sort_unstable();
        expected.sort_unstable();
        assert_eq!(written, expected);
        assert_eq!(restored.stats().held as usize, expected.len());
        assert_eq!(restored.state_sum(), self.captured_sum);
        self.written.clear();
    }

    fn origin(&mut self) -> Origin {
        self.requests += 1;
        let origin = crate::origin(self.requests);
        self.pending.insert(origin);
        origin
    }

    fn advance(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        self.table.advance(now_ms, &mut self.out);
        self.model.advance(now_ms);
    }

    fn apply(&mut self, gap: u64) {
        let Some(payload) = self.log.pop_front() else {
            return;
        };
        let command = Command::decode(&payload).expect("the proposal should decode");
        let key = number(command.key());
        self.index += gap;
        let (now, index) = (self.now_ms, self.index);
        let applied = self.table.apply(
            now,
            index,
            name(key).1,
            command,
            Proposer::Own,
            &mut self.out,
        );
        self.model.apply(now, index);
        // The table proposes no command that fails.
        match (command, applied) {
            (Command::Grant { lease_ms, .. }, Applied::Granted { token }) => {
                assert_eq!(token, index);
                assert!(self.held.insert((key, token)));
                self.lease_ms.insert(token, lease_ms);
                let lease_ms = u64::from(lease_ms);
                self.lease_over_ms
                    .insert(token, now + (lease_ms * 1_001).div_ceil(1_000) + 20);
            }
            (Command::Release { token, .. }, Applied::Released)
            | (Command::Expire { token, .. }, Applied::Expired { existed: true }) => {
                assert!(self.held.remove(&(key, token)));
            }
            other => panic!("unexpected result of applying a command: {other:?}"),
        }
    }

    /// Checks the last call's outputs against the model and the invariants.
    fn compare(&mut self, any_order: bool) {
        let mut replies = Vec::new();
        for (origin, reply) in std::mem::take(&mut self.out.replies) {
            assert!(
                matches!(reply, LockReply::Queued { .. }) || self.pending.remove(&origin),
                "got a reply to a request that was already completed or whose client \
                 disconnected"
            );
            let key = self.waiting.remove(&origin);
            replies.push((origin, self.reply(reply)));
            if let (LockReply::Acquired { grant, token, .. }, Some(key)) = (reply, key) {
                self.delivered.push((grant, key));
                assert!(self.held.contains(&(key, token)));
                // FIFO: no earlier acquire of this key may still be waiting.
                let before = self
                    .waiting
                    .range(..origin)
                    .find(|(_, other)| **other == key);
                assert_eq!(before, None, "{origin:?} overtook an earlier waiter");
            }
        }
        let mut expected = std::mem::take(&mut self.model.replies);
        if any_order {
            replies.sort_unstable();
            expected.sort_unstable();
        }
        assert_eq!(replies, expected);

        let units: Vec<Vec<(Key, Change)>> = crate::handoffs(&self.out.proposals)
            .into_iter()
            .map(|unit| unit.into_iter().map(change).collect())
            .collect();
        for &(_, change) in units.iter().flatten() {
            if let Change::Expire { token } = change {
                assert!(
                    self.now_ms >= self.lease_over_ms[&token],
                    "a lease expired early"
                );
            }
        }
        assert_eq!(
            units.concat(),
            std::mem::take(&mut self.model.units).concat()
        );
        self.log
            .extend(self.out.proposals.payloads().map(<[u8]>::to_vec));
        self.out.clear();
        self.compare_state();
    }

    fn compare_state(&self) {
        for key in 0..KEYS {
            let (name, hash) = name(key);
            let view = self.table.lock(self.now_ms, hash, &name).map(|lock| {
                let holders = self
                    .table
                    .holders(self.now_ms, hash, &name)
                    .map(|it| (it.token.unwrap_or(0), it.state != LockState::Held));
                (holders.collect(), lock.waiters)
            });
            assert_eq!(view, self.model.view(key), "key {key}");
        }
        let stats = self.table.stats();
        assert_eq!(stats.in_flight as usize, self.model.log_len());
        assert_eq!(stats.requests as usize, self.model.pending().len());
        // The table and the model must agree on the next deadline. Past deadlines are clamped to
        // the current time before comparing.
        let next_ms = self
            .table
            .next_deadline_ms()
            .map(|next_ms| next_ms.max(self.now_ms));
        let earliest_ms = self
            .model
            .earliest_ms()
            .map(|earliest_ms| earliest_ms.max(self.now_ms));
        assert_eq!(next_ms, earliest_ms);
    }

    fn reply(&self, reply: LockReply) -> Reply {
        match reply {
            LockReply::Acquired { token, .. } => Reply::Acquired(token),
            LockReply::Released => Reply::Released,
            LockReply::NotFound => Reply::NotFound,
            LockReply::TimedOut => Reply::TimedOut,
            LockReply::Busy(Refusal::KeyHeld) => Reply::Held,
            LockReply::Busy(_) => Reply::Busy,
            LockReply::Indeterminate => Reply::Indeterminate,
            LockReply::NotActive | LockReply::Moved(_) => Reply::NotActive,
            LockReply::Queued { sequence, position } => Reply::Queued {
                sequence: sequence.arrival,
                ahead: position.ahead as usize,
            },
            LockReply::Dismissed { .. } => Reply::Dismissed,
            LockReply::Stale => Reply::Stale,
            LockReply::GroupMismatch => Reply::Mismatch,
        }
    }

    /// Runs until all requests and leases have ended, and checks that the table is empty.
    fn drain(&mut self) {
        self.step(&Step::Ready);
        while self.captured.is_some() {
            self.step(&Step::Chunk { max_locks: 1 });
        }
        for _ in 0..10_000 {
            match (self.log.is_empty(), self.table.next_deadline_ms()) {
                (false, _) => self.step(&Step::Apply { count: 1, gap: 1 }),
                (true, Some(_)) => self.step(&Step::AdvanceToNext),
                (true, None) => break,
            }
        }
        assert_eq!(self.pending, BTreeSet::new());
        assert_eq!(self.held, BTreeSet::new());
        let stats = self.table.stats();
        let gauges = [
            stats.held + stats.shared,
            stats.locks,
            stats.waiting,
            stats.requests,
            stats.duplicate_releases,
            stats.in_flight,
            stats.timers,
        ];
        assert_eq!(gauges, [0; 7]);
        assert_eq!((stats.grants_rejected, stats.unexpected), (0, 0));
        assert_eq!((stats.releases_missed, stats.expires_missed), (0, 0));
        assert_eq!(stats.grants, stats.releases + stats.expires);
    }
}

fn name(key: Key) -> (Vec<u8>, u64) {
    let name = format!("key-{key}").into_bytes();
    let hash = key_hash(0, &name);
    (name, hash)
}

fn number(name: &[u8]) -> Key {
    (0..KEYS)
        .find(|&key| self::name(key).0 == name)
        .expect("the name should be one of this test's keys")
}

fn change(payload: &[u8]) -> (Key, Change) {
    let command = Command::decode(payload).expect("the proposal should decode");
    let change = match command {
        Command::Grant {
            lease_ms,
            attempt,
            max_holders,
            ..
        } => Change::Grant {
            max_holders,
            attempt,
            lease_ms: lease_ms.into(),
        },
        Command::Release { token, .. } => Change::Release { token },
        Command::Expire { token, .. } => Change::Expire { token },
        set => panic!("unexpected key set command: {set:?}"),
    };
    (number(command.key()), change)
}

#[test]
fn table_matches_model() {
    compare_histories(200);
}

#[test]
#[ignore = "slow: make slow-tests"]
fn table_matches_model_in_more_histories() {
    compare_histories(1_000);
}

fn compare_histories(cases: u32) {
    let config = ProptestConfig {
        cases,
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    proptest!(config, |(limits in limits(), steps in prop::collection::vec(step(), 1..150))| {
        let mut world = World::new(limits);
        for step in &steps {
            world.step(step);
        }
        world.drain();
    });
}
