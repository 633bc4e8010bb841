//! Floods a leader while one of its executors is stalled. Its heap, as the allocator counts it, must stay
//! within the memory budget, and it must read from every client again afterward.

use ticketing_core::auth::credentials::Login;
use ticketing_core::limits::{LOCK_BYTES, WAITER_BYTES, WINDOW_KEY_BYTES, WINDOW_KEYS};
use ticketing_core::locks::{key_hash, shard_of};
use ticketing_core::shard::{Action, ConnectionId, Event, Shard};
use ticketing_protocol::extension::{
    ClientId, ExtAcquire, ExtRequest, MaxHolders, Target, VERSION,
};
use ticketing_protocol::{KeySetBuf, Request};
use ticketing_raftlog::Durability;

use super::{Lockstep, NODES};
use crate::plan::MS;
use crate::world::event_log::{EventLog, Keep};
use crate::world::events::Us;
use crate::world::rng::Rng;
use crate::{Coverage, Failure, Outcome};

const TURN_US: Us = 10 * MS;
/// Outlasts the reply deadlines, so that requests time out and others take their place.
const STALL_TURNS: std::ops::Range<u32> = 20..520;
/// Leaves time for an election, and for key sets through channels of one message.
const TURNS_MAX: u32 = STALL_TURNS.end + 20_000;
const READS_AFTER_STALL: u32 = 3;
const REQUESTS_PER_READ: usize = 48;
/// The limit on locks and on waiters, per shard. It is low, so that the budget cannot hide a leak.
const RECORDS: usize = 64;
/// An executor's fixed buffers, such as one read or one log write.
const EXECUTOR_BYTES: u64 = 128 << 10;

#[derive(Clone, Copy, Debug)]
enum Kind {
    TryOnce,
    Wait,
    /// Each attempt ends the previous one.
    Resume,
    StaleRelease,
    /// Needs ReadIndex.
    FutureRelease,
    Cancel,
}

#[derive(Debug)]
struct Load {
    kinds: Vec<Kind>,
    keys_per_request: u64,
    key_bytes: usize,
    /// Shared key sets get past their first key, and so send messages to other shards.
    is_shared: bool,
    /// The number of distinct keys or key sets. With one, the clients can avoid the stalled shard.
    targets: u64,
    /// Whether a client closes its connection after each write.
    reconnects: bool,
}

/// The only client of a shard.
#[derive(Default)]
struct Flooder {
    id: Option<ConnectionId>,
    unsent: Vec<u8>,
    requests: u64,
    reads: u32,
}

pub fn run(seed: u64, keep: Keep) -> Outcome {
    let (mut rng, log) = (Rng::new(seed), EventLog::new(keep));
    let shards = *rng.pick(&[1, 2, 4, 8]);
    let (load, window_keys) = (Load::draw(&mut rng), WINDOW_KEYS.start() + rng.index(32));
    let channel_messages = *rng.pick(&[1, 64]);
    let mut cluster = Lockstep::start(shards, &mut rng, |plan| {
        let table = &mut plan.table_limits;
        (table.locks_total, table.waiters_total) = (RECORDS, RECORDS);
        table.checks_invariants = true;
        plan.shard_limits.scale(table, RECORDS, window_keys);
        plan.shard_limits.silence_ms = u32::MAX;
        plan.channel_capacity = (channel_messages, channel_messages);
        (plan.durability, plan.segment_bytes) = (Durability::Memory, 1 << 20);
    });
    let key_seed = cluster.process(cluster.leader.expect("a leader")).key_seed;
    let of_second_key = shard_of(key_hash(key_seed, &load.key(0, 1)), shards).into();
    // The last executor is the replica's.
    let stalled = [rng.index(shards), of_second_key, shards][rng.index(3)];
    // A shard can also be stuck in a turn that keeps getting messages.
    let is_in_turn = rng.chance(300);
    log.trace(0, || {
        format!("{shards} shards, executor {stalled} stalls, {load:?}")
    });
    let per_shard = RECORDS as u64 * (LOCK_BYTES + WAITER_BYTES)
        + (shards * window_keys) as u64 * WINDOW_KEY_BYTES;
    let budget = (shards as u64 * (per_shard + EXECUTOR_BYTES) + EXECUTOR_BYTES) as i64;

    let mut flooders = Vec::from_iter((0..shards).map(|_| Flooder::default()));
    let (mut used, mut peak, mut turn) = (0, 0, 0);
    let violation = loop {
        (turn, cluster.now_us) = (turn + 1, cluster.now_us + TURN_US);
        let is_stalled = |executor| executor == stalled && STALL_TURNS.contains(&turn);
        // The cache of recent entries has its own limit, which would dwarf this budget.
        let leader = cluster.process(cluster.leader.expect("a leader"));
        let cached = leader.replica.cached_bytes() as i64;
        let mut meter = |work: &mut dyn FnMut()| {
            let counted = allocation_counter::measure(work);
            peak = peak.max(used - cached + counted.bytes_max as i64);
            used += counted.bytes_current;
        };
        for node in 0..NODES {
            if cluster.leader != Some(node) {
                (0..shards).for_each(|it| cluster.shard_turn(node, it, &mut |work| work()));
                cluster.replica_turn(node, &mut |work| work());
                continue;
            }
            for (index, flooder) in flooders.iter_mut().enumerate() {
                // With a fixed order of turns, an endless flood could keep a full channel to itself.
                if flooder.reads < READS_AFTER_STALL {
                    flooder.prepare(index, &load, &mut rng);
                }
                let (now_us, shard) = (cluster.now_us, &mut cluster.process(node).shards[index]);
                if !is_stalled(index) {
                    meter(&mut || flooder.turn(shard, now_us, load.reconnects));
                } else if is_in_turn {
                    meter(&mut || take_messages(shard, now_us));
                }
            }
            if !is_stalled(shards) {
                cluster.replica_turn(node, &mut meter);
            }
        }
        if peak > budget {
            break Some((
                "memory",
                format!("the leader uses {peak} bytes of a budget of {budget}"),
            ));
        } else if turn <= STALL_TURNS.end {
            flooders.iter_mut().for_each(|it| it.reads = 0);
        } else if flooders.iter().all(|it| it.reads >= READS_AFTER_STALL) {
            break None;
        } else if turn == TURNS_MAX {
            break Some(("liveness", "a shard has not resumed reading".to_owned()));
        }
    };
    let at_us = cluster.now_us;
    log.trace(at_us, || format!("the peak was {peak} of {budget} bytes"));
    let situation = match stalled == shards {
        true => "floods with stalled consensus",
        false => "floods with a stalled shard",
    };
    Outcome {
        hash: rng.draw() ^ at_us,
        coverage: Coverage::from([(situation, 1)]),
        failure: violation.map(|(checker, message)| Failure {
            checker,
            message,
            at_us,
        }),
    }
}

impl Load {
    fn draw(rng: &mut Rng) -> Self {
        use Kind::{Cancel, FutureRelease, Resume, StaleRelease, TryOnce, Wait};
        let all = [
            TryOnce,
            Wait,
            Resume,
            Resume,
            Resume,
            StaleRelease,
            FutureRelease,
            Cancel,
        ];
        Self {
            kinds: (0..*rng.pick(&[1, 1, 3]))
                .map(|_| *rng.pick(&all))
                .collect(),
            keys_per_request: *rng.pick(&[1, 1, 2, 16]),
            key_bytes: *rng.pick(&[8, 128]),
            targets: *rng.pick(&[1, 1, 1_000]),
            is_shared: rng.chance(500),
            reconnects: rng.chance(300),
        }
    }

    fn key(&self, target: u64, index: u64) -> Vec<u8> {
        let mut key = format!("{index:x}/{target}").into_bytes();
        key.resize(self.key_bytes, b'x');
        key
    }

    fn encode(&self, request_id: u64, rng: &mut Rng, out: &mut Vec<u8>) {
        let number = rng.below(self.targets);
        let keys = Vec::from_iter((0..self.keys_per_request).map(|it| self.key(number, it)));
        let (key, set) = (&keys[0][..], KeySetBuf::from_unsorted(&keys));
        let target = set
            .as_ref()
            .map_or(Target::Key(key), |it| Target::Set(it.as_set()));
        let acquire = |acquire_id, attempt, wait_ms| {
            let mut frame = ExtAcquire {
                request_id,
                acquire_id,
                attempt,
                wait_ms,
                target,
                sequence: None,
                lease_s: 250,
                sharing: Default::default(),
                name: None,
            };
            frame.sharing.watches_position = true;
            if self.is_shared {
                frame.sharing.modes.0[..keys.len()].fill(MaxHolders::SHARED);
            }
            // A change makes a resumed key set withdraw its reservations and start over.
            frame.sharing.dismissible = attempt % 2 == 0;
            ExtRequest::Acquire(frame)
        };
        let release = |token| {
            ExtRequest::V3(match target {
                Target::Key(key) => Request::Release {
                    request_id,
                    token,
                    key,
                },
                Target::Set(keys) => Request::ReleaseSet {
                    request_id,
                    token,
                    keys,
                },
            })
        };
        let frame = match rng.pick(&self.kinds) {
            // The later acquires then find the key held.
            _ if request_id == 1 => acquire(u64::MAX, 1, 0),
            Kind::TryOnce => acquire(request_id, 1, 0),
            Kind::Wait => acquire(request_id, 1, *rng.pick(&[20, 20, 2_000])),
            Kind::Resume => acquire(1, request_id as u32, 60_000),
            Kind::StaleRelease => release(1),
            Kind::FutureRelease => release(1 << 52),
            Kind::Cancel => ExtRequest::Cancel {
                request_id,
                acquire_id: request_id.max(2) - 1,
                key,
                named: None,
            },
        };
        frame.encode(out);
    }
}

impl Flooder {
    fn prepare(&mut self, number: usize, load: &Load, rng: &mut Rng) {
        if !self.unsent.is_empty() {
            return;
        }
        if self.id.is_none() || load.reconnects {
            let (version, client_id, name) = (VERSION, ClientId([number as u8 + 1; 16]), "flood");
            ExtRequest::Hello {
                version,
                client_id,
                name,
            }
            .encode(&mut self.unsent);
        }
        for _ in 0..REQUESTS_PER_READ {
            self.requests += 1;
            load.encode(self.requests, rng, &mut self.unsent);
        }
    }

    fn turn(&mut self, shard: &mut Shard, now_us: Us, reconnects: bool) {
        let handle = |shard: &mut Shard, event: Event<'_>| shard.handle(now_us, event).unwrap();
        if self.id.is_none_or(|id| shard.may_read(id)) {
            if let Some(id) = self.id.take_if(|_| reconnects) {
                handle(shard, Event::Closed(id));
            }
            let id = *self.id.get_or_insert_with(|| {
                assert!(shard.admit_connection());
                shard.connect(now_us, None, Login::default())
            });
            handle(shard, Event::Bytes(id, &self.unsent));
            self.unsent.clear();
            self.reads += 1;
        }
        take_messages(shard, now_us);
        shard.tick(now_us);
        while let Some(action) = shard.poll_action() {
            match action {
                Action::Write(id) => handle(shard, Event::Written(id, shard.output(id).len())),
                Action::Close(_) => panic!("the server closed a well-behaved connection"),
                _ => {}
            }
        }
    }
}

fn take_messages(shard: &mut Shard, now_us: Us) {
    while let Some(message) = shard.next_message() {
        shard.handle(now_us, Event::Message(message)).unwrap();
    }
}
