//! The cost benchmark's loads, and the clients that send them.
//!
//! A load panics on any reply that it does not expect, because a refusal would make it look cheap.

use ticketing_core::shard::ConnectionId;
use ticketing_protocol::extension::{
    ClientId, ExtAcquire, ExtReply, ExtRequest, MaxHolders, ParsedExtReply, RoomReply, RoomRequest,
    Sharing, Target, VERSION, parse_ext_reply,
};
use ticketing_protocol::limits::LEASE_S_MAX;
use ticketing_protocol::{KeySetBuf, Reply, Request};

pub const CONNECTIONS: usize = 8;
pub const ROOM: &str = "hall";
pub const ROOM_ID: u64 = 1;
const TASKS: usize = CONNECTIONS * 128;
const PERMITS: usize = 32;
const KEYS_PER_SET: usize = 4;
const TASKS_PER_HOT_SET: usize = 16;
/// Enough to fill the small tier of each of 8 shards' indexes, so that the load uses the large one.
const OTHER_LOCKS: u64 = 100_000;
const VISITORS: u64 = 100_000;
/// A prime, so that the polls reach every number in a scattered order.
const POLL_STRIDE: u64 = 7_919;

/// The operation that each task repeats. All but `Version3` use the client libraries' frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Load {
    /// Acquires and releases the task's own key, without the protocol extension.
    Version3,
    /// The same with an owner.
    Resumable,
    /// The same while many other locks are held.
    LargeTable,
    /// Waits for the one key that all tasks want.
    HotKey,
    /// Waits for one of a key's permits.
    Permits,
    /// Acquires and releases the task's own key set.
    Sets,
    /// Waits for a key set that several tasks want.
    HotSets,
    /// Polls a number in a paused room.
    RoomPolls,
}

impl Load {
    /// The number of tasks that can hold a grant at once.
    fn holders(self) -> usize {
        match self {
            Self::Version3 | Self::Resumable | Self::LargeTable | Self::Sets => TASKS,
            Self::HotKey => 1,
            Self::Permits => PERMITS,
            Self::HotSets => TASKS / TASKS_PER_HOT_SET,
            Self::RoomPolls => 0,
        }
    }

    /// The number of locks or room numbers that are taken before the load starts, and kept.
    pub(super) fn preloaded(self) -> u64 {
        match self {
            Self::LargeTable => OTHER_LOCKS,
            Self::RoomPolls => VISITORS,
            _ => 0,
        }
    }

    fn keys(self, task: usize) -> Vec<String> {
        let set = |row| Vec::from_iter((0..KEYS_PER_SET).map(|it| format!("seat/{row}/{it}")));
        match self {
            Self::HotKey | Self::Permits => vec!["stock".to_owned()],
            Self::Sets => set(task),
            Self::HotSets => set(task / TASKS_PER_HOT_SET),
            _ => vec![format!("worker/{task}")],
        }
    }

    /// Panics unless a run, other than the first, had the contention that the load is named for.
    pub fn verify(self, tally: Tally) {
        let waited = match self {
            Self::HotKey | Self::Permits | Self::HotSets => tally.grants,
            _ => 0,
        };
        assert_eq!(tally.grants_after_waiting, waited, "{self:?}: {tally:?}");
        // A holder is counted until the reply to its release, which can follow the next grant.
        let holders = self.holders() / 2..=self.holders() * 2;
        assert!(holders.contains(&tally.holders_max), "{self:?}: {tally:?}");
    }
}

/// The replies that the clients received during one run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    /// Acquire/release pairs, or polls.
    pub operations: u64,
    pub(super) preloaded: u64,
    grants: u64,
    grants_after_waiting: u64,
    holders_max: usize,
}

#[derive(Clone, Copy, Debug)]
enum Sent {
    /// Takes the lock or room number with this index.
    Preload(u64),
    Acquire {
        task: usize,
        has_waited: bool,
    },
    Release(usize),
    Poll(u64),
}

pub struct Client {
    pub shard: usize,
    pub id: ConnectionId,
    pub unsent: Vec<u8>,
    load: Load,
    number: usize,
    /// A request's ID is its position, from 1.
    sent: Vec<Sent>,
}

impl Client {
    /// Starts with this client's share of [`Load::preloaded`].
    pub fn new(load: Load, number: usize, shard: usize, id: ConnectionId) -> Self {
        let mut this = Self {
            shard,
            id,
            unsent: Vec::new(),
            load,
            number,
            sent: Vec::new(),
        };
        if load != Load::Version3 {
            let hello = ExtRequest::Hello {
                version: VERSION,
                client_id: ClientId([number as u8 + 1; 16]),
                name: "cost",
            };
            hello.encode(&mut this.unsent);
        }
        for task in (number..TASKS).step_by(CONNECTIONS) {
            this.preload(task as u64);
        }
        this
    }

    pub fn start_tasks(&mut self) {
        for task in (self.number..TASKS).step_by(CONNECTIONS) {
            match self.load {
                Load::RoomPolls => self.poll(task as u64),
                _ => self.acquire(task),
            }
        }
    }

    /// Sends each task's next request. `holders` counts the unreleased grants of all clients.
    pub fn receive(&mut self, mut bytes: &[u8], holders: &mut usize, tally: &mut Tally) {
        while !bytes.is_empty() {
            let consumed = match parse_ext_reply(bytes) {
                ParsedExtReply::Frame { reply, consumed } => {
                    self.on_reply(reply, holders, tally);
                    consumed
                }
                ParsedExtReply::Room {
                    request_id,
                    reply: RoomReply::Waiting { number, .. },
                    consumed,
                } => {
                    self.on_waiting(request_id, number, tally);
                    consumed
                }
                ParsedExtReply::Topology { consumed, .. } => consumed,
                other => panic!("{:?} got {other:?}", self.load),
            };
            bytes = &bytes[consumed..];
        }
    }

    fn on_reply(&mut self, reply: ExtReply, holders: &mut usize, tally: &mut Tally) {
        use ExtReply::{Acquired, Queued, V3};
        let Some(request_id) = reply.request_id() else {
            return;
        };
        match (&mut self.sent[request_id as usize - 1], reply) {
            (&mut Sent::Preload(index), Acquired { .. }) => self.on_preloaded(index, tally),
            (Sent::Acquire { has_waited, .. }, Queued { .. }) => *has_waited = true,
            (
                &mut Sent::Acquire { task, has_waited },
                Acquired { token, .. } | V3(Reply::Acquired { token, .. }),
            ) => {
                *holders += 1;
                tally.holders_max = tally.holders_max.max(*holders);
                tally.grants += 1;
                tally.grants_after_waiting += u64::from(has_waited);
                self.release(task, token);
            }
            (&mut Sent::Release(task), V3(Reply::Released { .. } | Reply::SetReleased { .. })) => {
                *holders -= 1;
                tally.operations += 1;
                self.acquire(task);
            }
            (sent, _) => panic!("{:?}: {sent:?} got {reply:?}", self.load),
        }
    }

    fn on_waiting(&mut self, request_id: u64, number: u64, tally: &mut Tally) {
        match self.sent[request_id as usize - 1] {
            Sent::Preload(index) => self.on_preloaded(index, tally),
            Sent::Poll(index) if number == polled_number(index) => {
                tally.operations += 1;
                self.poll(index + TASKS as u64);
            }
            sent => panic!("{sent:?} got number {number}"),
        }
    }

    fn on_preloaded(&mut self, index: u64, tally: &mut Tally) {
        tally.preloaded += 1;
        self.preload(index + TASKS as u64);
    }

    fn preload(&mut self, index: u64) {
        let sent = Sent::Preload(index);
        match self.load {
            load if index >= load.preloaded() => {}
            Load::RoomPolls => self.send_to_room(
                sent,
                RoomRequest::Join {
                    room_id: ROOM_ID,
                    address: [192, 0, 2, 1].into(),
                },
            ),
            // The lease outlasts the longest run.
            _ => self.send_acquire(sent, &[format!("other/{index}")], LEASE_S_MAX),
        }
    }

    fn acquire(&mut self, task: usize) {
        let (keys, has_waited) = (self.load.keys(task), false);
        self.send_acquire(Sent::Acquire { task, has_waited }, &keys, 30);
    }

    fn release(&mut self, task: usize, token: u64) {
        let (request_id, keys) = (self.record(Sent::Release(task)), self.load.keys(task));
        let set = KeySetBuf::from_unsorted(&keys);
        let request = match &set {
            Ok(set) => Request::ReleaseSet {
                request_id,
                token,
                keys: set.as_set(),
            },
            Err(_) => Request::Release {
                request_id,
                token,
                key: keys[0].as_bytes(),
            },
        };
        request.encode(&mut self.unsent);
    }

    fn poll(&mut self, index: u64) {
        let request = RoomRequest::Poll {
            room_id: ROOM_ID,
            number: polled_number(index),
            issued_s: 0,
        };
        self.send_to_room(Sent::Poll(index), request);
    }

    fn send_acquire(&mut self, sent: Sent, keys: &[String], lease_s: u8) {
        let (request_id, mut sharing) = (self.record(sent), Sharing::default());
        if self.load == Load::Permits {
            sharing.modes.0[0] = MaxHolders::permits(PERMITS as u32).expect("a valid count");
        }
        let (key, set) = (keys[0].as_bytes(), KeySetBuf::from_unsorted(keys).ok());
        let set = set.as_ref().map(KeySetBuf::as_set);
        let request = match self.load {
            Load::Version3 => ExtRequest::V3(Request::Acquire {
                request_id,
                wait_s: 30,
                lease_s,
                key,
            }),
            _ => ExtRequest::Acquire(ExtAcquire {
                request_id,
                acquire_id: request_id,
                attempt: 1,
                sequence: None,
                wait_ms: 30_000,
                lease_s,
                target: set.map_or(Target::Key(key), Target::Set),
                sharing,
                name: None,
            }),
        };
        request.encode(&mut self.unsent);
    }

    fn send_to_room(&mut self, sent: Sent, request: RoomRequest<&str>) {
        let request = ExtRequest::Room {
            request_id: self.record(sent),
            name: ROOM.as_bytes(),
            request,
        };
        request.encode(&mut self.unsent);
    }

    /// Returns the request's ID.
    fn record(&mut self, sent: Sent) -> u64 {
        self.sent.push(sent);
        self.sent.len() as u64
    }
}

fn polled_number(index: u64) -> u64 {
    index * POLL_STRIDE % VISITORS + 1
}
