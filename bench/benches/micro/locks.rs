//! One shard's lock table, with every proposal committed immediately.

use std::collections::VecDeque;
use std::num::NonZeroU32;

use criterion::{Criterion, Throughput};
use ticketing_core::locks::{
    Attempt, ClientId, Command, ConnectionId, LockReply, LockTable, MaxHolders, Operation, Outputs,
    Owner, Request, TableLimits, Waiter, key_hash,
};

const HELD: usize = 1_000_000;
const QUEUE_LENGTHS: [usize; 3] = [1, 1_000, 100_000];
/// Enough distinct keys to cause cache misses in a large table.
const FREE_KEYS: usize = 1 << 16;
const WAIT_S: u8 = 255;
const LEASE_S: u8 = 250;

pub fn run(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("lock table");
    group.throughput(Throughput::Elements(1));
    for held in [0, HELD] {
        let mut shard = Shard::new();
        for number in 0..held {
            shard.acquire(&Key::new("held", number));
        }
        let free: Vec<Key> = (0..FREE_KEYS).map(|n| Key::new("free", n)).collect();
        let mut next = free.iter().cycle();
        let name = format!("acquire and release, {held} other keys held");
        group.bench_function(name, |bencher| {
            bencher.iter(|| {
                if let Some(key) = next.next() {
                    let token = shard.acquire(key);
                    shard.release(key, token);
                }
            });
        });
        assert_eq!(shard.table.stats().locks, held as u64);
    }
    for waiters in QUEUE_LENGTHS {
        let mut shard = Shard::new();
        let key = Key::new("hot", 0);
        let mut token = shard.acquire(&key);
        (0..waiters).for_each(|_| shard.enqueue(&key));
        let name = format!("handoff, {waiters} waiters");
        group.bench_function(name, |bencher| {
            bencher.iter(|| {
                shard.release(&key, token);
                token = shard.granted;
                shard.enqueue(&key);
            });
        });
        assert_eq!(shard.table.stats().waiting, waiters as u64);
    }
    for holders in [100, 100_000] {
        let (mut shard, key) = (Shard::new(), Key::new("shared", 0));
        shard.mode = MaxHolders::SHARED;
        let mut tokens = VecDeque::from_iter((0..holders).map(|_| shard.acquire(&key)));
        let name = format!("acquire and release, {holders} shared holders");
        group.bench_function(name, |bencher| {
            bencher.iter(|| {
                tokens.push_back(shard.acquire(&key));
                shard.release(&key, tokens.pop_front().expect("a holder"));
            });
        });
        assert_eq!(shard.table.stats().held, holders);
    }
    group.finish();
}

struct Key {
    name: String,
    hash: u64,
}

impl Key {
    fn new(kind: &str, number: usize) -> Self {
        let name = format!("sale/2026-07/{kind}-{number:07}");
        let hash = key_hash(0, name.as_bytes());
        Self { name, hash }
    }
}

struct Shard {
    table: LockTable,
    out: Outputs,
    committed: Outputs,
    index: u64,
    requests: u64,
    mode: MaxHolders,
    /// The last token granted.
    granted: u64,
}

impl Shard {
    fn new() -> Self {
        let mut table = LockTable::new(TableLimits::default(), 0);
        table.set_ready(0);
        Self {
            table,
            out: Outputs::default(),
            committed: Outputs::default(),
            index: 0,
            requests: 0,
            mode: MaxHolders::EXCLUSIVE,
            granted: 0,
        }
    }

    /// Acquires a free key and returns its token.
    fn acquire(&mut self, key: &Key) -> u64 {
        self.request(key);
        self.commit(key);
        assert_eq!(self.granted, self.index, "the key must be free");
        self.granted
    }

    /// Joins the wait queue of a held key.
    fn enqueue(&mut self, key: &Key) {
        self.request(key);
        assert!(self.out.is_empty(), "the key must be held");
    }

    fn release(&mut self, key: &Key, token: u64) {
        self.execute(key, Operation::Release { token });
        self.commit(key);
    }

    fn request(&mut self, key: &Key) {
        let (mut waiter, lease_s) = (WAIT_S.into(), LEASE_S);
        if !self.mode.is_exclusive() {
            let owner = Owner {
                client: ClientId([1; 16]),
                acquire_id: self.requests,
            };
            waiter = Waiter::Owned {
                attempt: Attempt {
                    owner,
                    number: NonZeroU32::MIN,
                    sender: 0,
                },
                sequence: None,
                wait_ms: 0,
            };
        }
        self.execute(key, Operation::Acquire { waiter, lease_s });
    }

    fn execute(&mut self, key: &Key, operation: Operation) {
        self.requests += 1;
        let origin = ConnectionId::default().origin(0, self.requests);
        let mut request = Request::new(origin, 0, key.hash, key.name.as_bytes(), operation);
        request.sharing.modes.0[0] = self.mode;
        self.table.execute(0, &request, &mut self.out);
    }

    /// Applies the pending proposals, which must all concern `key`.
    fn commit(&mut self, key: &Key) {
        for payload in self.out.proposals.payloads() {
            self.index += 1;
            let command = Command::decode(payload).expect("valid command");
            let out = &mut self.committed;
            self.table
                .apply(0, self.index, key.hash, command, true, out);
        }
        for (_, reply) in self.committed.replies.drain(..) {
            match reply {
                LockReply::Acquired { token, .. } => self.granted = token,
                LockReply::Released => {}
                other => panic!("unexpected reply: {other:?}"),
            }
        }
        assert!(self.committed.is_empty(), "unexpected extra output");
        self.out.clear();
    }
}
