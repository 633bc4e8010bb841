//! Simulated clients. Most tasks follow the rules of the client libraries; some misbehave.
//!
//! A client sends to the known leader, or otherwise to each node in turn. It retries an acquire
//! only after a definite refusal, and only within the remaining wait time. It retries a release for
//! five seconds.
//!
//! Each attempt on a key uses a different lease, so the checkers can match a Grant in the log to
//! its request.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;

use crate::host::SocketId;
use crate::messages::{Operation, Reply, Request, Verdict, keys_of};
use crate::plan::{MS, Plan, SECOND};
use crate::world::events::Us;
use crate::world::rng::Rng;

const RELEASE_RETRY_US: Us = 5 * SECOND;
/// The number of distinct lease durations. Each acquire of a key uses a different duration, so that
/// a grant can be traced to its request. When they run out, a fresh key name is used.
const LEASES_PER_NAME: u64 = 40;
/// Minimum and maximum reconnect delay.
const BACKOFF_US: (Us, Us) = (100 * MS, 3_200 * MS);
/// The client closes the connection if a release gets no reply within this time.
const RELEASE_TIMEOUT_US: Us = 2_500 * MS;
/// Grace period after an acquire's wait timeout. If no reply arrives, the client disconnects.
const ACQUIRE_GRACE_US: Us = SECOND;
/// The client closes the connection if a try-acquire gets no reply within this time.
const TRY_TIMEOUT_US: Us = 5 * SECOND;
/// The ID of a reconnect timer is this value plus the server's position in the address list.
const CONNECT_TIMER: u64 = 1 << 60;
/// Tags a timer that makes its task abandon the acquire, by canceling or disconnecting.
const ABANDON_TIMER: u64 = 1;

/// An input to a client. `Opened` and `Closed` carry the server's position in the address list and
/// the connection ID.
#[derive(Debug)]
pub enum ClientEvent {
    /// A timer fired. Timer 0 starts the next task.
    Timer(u64),
    Opened(usize, SocketId),
    Reply(Reply),
    Closed(usize, SocketId),
}

#[derive(Debug)]
pub enum ClientAction {
    /// Sets a timer, given a delay and a timer ID.
    Timer(Us, u64),
    Connect(usize),
    Send(SocketId, Request),
    Close(SocketId),
    /// Informs the invariant checkers what the client now believes about its locks.
    Report(ClientView),
}

/// A change in a client's own view of its locks.
#[derive(Clone, Debug)]
pub enum ClientView {
    Holds {
        key: Rc<[u8]>,
        token: u64,
        /// The end of the lease, measured conservatively from when the request was sent.
        until_us: Us,
    },
    StoppedHolding {
        key: Rc<[u8]>,
        token: u64,
    },
    /// A task ended without acquiring its lock or without a confirmed release.
    GaveUp,
    Released {
        token: u64,
    },
}

impl fmt::Display for ClientView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Holds {
                key,
                token,
                until_us,
                ..
            } => {
                let key = String::from_utf8_lossy(key);
                write!(
                    f,
                    "holds {key} with token {token} until {} ms",
                    until_us / MS
                )
            }
            Self::StoppedHolding { key, token } => {
                write!(
                    f,
                    "stops holding {} with token {token}",
                    String::from_utf8_lossy(key)
                )
            }
            Self::GaveUp => f.write_str("gives up"),
            Self::Released { token } => write!(f, "has released token {token}"),
        }
    }
}

/// Generates a unique (lock name, lease) pair for every acquire attempt.
#[derive(Debug, Default)]
pub struct KeyGenerator {
    attempts: BTreeMap<u64, u64>,
    sets: BTreeMap<Rc<[u8]>, u64>,
}

impl KeyGenerator {
    fn next(&mut self, keys: &[u64]) -> (Rc<[u8]>, u8) {
        if let [key] = keys {
            let name = self.name(*key);
            let attempts = self.attempts.entry(*key).or_default();
            *attempts += 1;
            return (Rc::from(name.as_bytes()), lease(*attempts - 1));
        }
        loop {
            let set = encoded(keys.iter().map(|key| self.name(*key)));
            let attempts = self.sets.entry(set.clone()).or_default();
            *attempts += 1;
            if *attempts <= LEASES_PER_NAME {
                return (set, lease(*attempts - 1));
            }
            // The checkers identify a request by its keys and lease, and this set has used every
            // lease value. Rename its first key (for all requests) to get fresh combinations.
            let first = self.attempts.entry(keys[0]).or_default();
            *first = (*first / LEASES_PER_NAME + 1) * LEASES_PER_NAME;
        }
    }

    fn name(&self, key: u64) -> String {
        let attempts = self.attempts.get(&key).copied().unwrap_or(0);
        format!("gate-{key}.{}", attempts / LEASES_PER_NAME)
    }
}

fn lease(attempts: u64) -> u8 {
    (1 + (attempts * 17) % LEASES_PER_NAME) as u8
}

fn encoded(keys: impl Iterator<Item = String>) -> Rc<[u8]> {
    let mut keys: Vec<String> = keys.collect();
    keys.sort_unstable();
    let mut bytes = vec![keys.len() as u8];
    for key in keys {
        bytes.push(key.len() as u8);
        bytes.extend_from_slice(key.as_bytes());
    }
    Rc::from(bytes)
}

/// Builds a release of `name`. With `mismatched`, the release is deliberately wrong: it names only
/// one key of a set, or names a set in place of a single key.
fn release(id: u64, token: u64, name: Rc<[u8]>, mismatched: bool) -> Request {
    let keys = keys_of(&name);
    let name = match &keys[..] {
        [key] if mismatched => {
            let key = String::from_utf8_lossy(key);
            encoded([format!("{key}~"), key.into_owned()].into_iter())
        }
        [first, .., last] if mismatched => if id.is_multiple_of(3) { last } else { first }.clone(),
        _ => name,
    };
    let operation = Operation::Release { token };
    Request {
        id,
        name,
        operation,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Behavior {
    Normal,
    /// Cancels the acquire while waiting.
    Cancels,
    /// Closes the connection while a request is outstanding.
    Disconnects,
    RepeatsRelease,
    /// May send a release with the wrong fencing token or keys before sending the correct release.
    ForgesRelease,
    NeverReleases,
}

#[derive(Debug)]
enum State {
    /// The task needs to send an acquire, and has none outstanding.
    Pending,
    /// An acquire is outstanding.
    Acquiring,
    Holding,
    Releasing,
}

#[derive(Debug)]
struct Task {
    behavior: Behavior,
    keys: Vec<u64>,
    state: State,
    deadline_us: Us,
    try_once: bool,
    wanted: bool,
    sent_us: Us,
    attempt: Option<(Rc<[u8]>, u8)>,
    token: u64,
    request: Option<u64>,
    release_until_us: Us,
    repeats_left: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Link {
    Down,
    Opening,
    Open(SocketId),
}

#[derive(Debug)]
pub struct Client {
    number: usize,
    rng: Rng,
    key_generator: Rc<RefCell<KeyGenerator>>,
    keys: u64,
    think_us: Us,
    misbehave_per_mille: u32,
    misroute_per_mille: u32,
    sets_per_mille: u32,
    links: Vec<(Link, Us)>,
    leader: Option<usize>,
    round_robin: usize,
    tasks: BTreeMap<u64, Task>,
    task_count: u64,
    requests: BTreeMap<u64, (u64, SocketId)>,
    request_count: u64,
}

impl Client {
    /// Creates a client. All clients of a run share `key_generator`.
    pub fn new(
        number: usize,
        plan: &Plan,
        key_generator: Rc<RefCell<KeyGenerator>>,
        rng: Rng,
    ) -> Self {
        Self {
            misroute_per_mille: plan.misroute_per_mille,
            sets_per_mille: plan.sets_per_mille,
            number,
            rng,
            key_generator,
            keys: plan.keys as u64,
            think_us: plan.think_us,
            misbehave_per_mille: plan.misbehave_per_mille,
            links: vec![(Link::Down, BACKOFF_US.0); plan.nodes],
            leader: None,
            round_robin: number,
            tasks: BTreeMap::new(),
            task_count: 0,
            requests: BTreeMap::new(),
            request_count: 0,
        }
    }

    pub fn unfinished(&self) -> usize {
        self.tasks.len()
    }

    /// Handles one event. The client starts no new tasks after `last_us`.
    pub fn handle(
        &mut self,
        now_us: Us,
        last_us: Us,
        event: ClientEvent,
        actions: &mut Vec<ClientAction>,
    ) {
        match event {
            ClientEvent::Timer(0) => {
                for (node, (link, _)) in self.links.iter_mut().enumerate() {
                    if *link == Link::Down && self.task_count == 0 {
                        *link = Link::Opening;
                        actions.push(ClientAction::Connect(node));
                    }
                }
                if now_us < last_us {
                    self.begin(now_us, actions);
                    let think_us = self.rng.range(1, 2 * self.think_us);
                    actions.push(ClientAction::Timer(think_us, 0));
                }
            }
            ClientEvent::Timer(timer) if timer >= CONNECT_TIMER => {
                let node = (timer - CONNECT_TIMER) as usize;
                if self.links[node].0 == Link::Down {
                    self.links[node].0 = Link::Opening;
                    actions.push(ClientAction::Connect(node));
                }
            }
            ClientEvent::Timer(timer) => {
                let (task, request) = (timer % (1 << 20), timer >> 20);
                self.task_timer(now_us, task, request, actions);
            }
            ClientEvent::Opened(node, connection) => {
                self.links[node] = (Link::Open(connection), BACKOFF_US.0)
            }
            ClientEvent::Reply(Reply::Leader(slot)) => self.leader = Some(usize::from(slot)),
            ClientEvent::Reply(Reply::LockReply(id, verdict)) => {
                if let Some((task, _)) = self.requests.remove(&id) {
                    self.handle_reply(now_us, task, id, verdict, actions);
                }
            }
            ClientEvent::Closed(node, connection) => self.closed(now_us, node, connection, actions),
        }
    }

    fn begin(&mut self, now_us: Us, actions: &mut Vec<ClientAction>) {
        if self.tasks.len() >= 12 {
            return;
        }
        self.task_count += 1;
        let behavior = if self.rng.chance(self.misbehave_per_mille) {
            *self.rng.pick(&[
                Behavior::Cancels,
                Behavior::Disconnects,
                Behavior::RepeatsRelease,
                Behavior::ForgesRelease,
                Behavior::NeverReleases,
            ])
        } else {
            Behavior::Normal
        };
        let try_once = self.rng.chance(150);
        let wait_s = if try_once { 0 } else { self.rng.range(1, 12) };
        let key = self.rng.below(self.keys);
        let task = Task {
            behavior,
            keys: self.choose_keys(key),
            state: State::Pending,
            deadline_us: now_us + wait_s * SECOND,
            try_once,
            wanted: true,
            sent_us: 0,
            attempt: None,
            token: 0,
            request: None,
            release_until_us: 0,
            repeats_left: u32::from(behavior == Behavior::RepeatsRelease) * 2,
        };
        let id = self.task_count;
        self.tasks.insert(id, task);
        if behavior == Behavior::Cancels || behavior == Behavior::Disconnects {
            let after_us = self.rng.range(1, 3_000) * MS;
            actions.push(ClientAction::Timer(after_us, id | ABANDON_TIMER << 20));
        }
        self.send_next(now_us, id, actions);
    }

    /// Returns `key` alone, or a random key set that contains it.
    fn choose_keys(&mut self, key: u64) -> Vec<u64> {
        // Odd-numbered keys are always acquired alone. This leaves some keys for the lock handoff
        // checker, which ignores any key used in a multi-key acquire.
        let alone = key % 2 == 1 || self.sets_per_mille == 0;
        if alone || !self.rng.chance(self.sets_per_mille) {
            return vec![key];
        }
        let extra_max = if self.rng.chance(50) { 15 } else { 3 };
        let count = self.rng.range(1, extra_max);
        let mut keys = vec![key];
        for _ in 0..count {
            // Sometimes widen the key range to include keys that single-key requests never use.
            let extra_range = if self.rng.chance(300) { 20 } else { 0 };
            keys.push(self.rng.below(self.keys.max(3).div_ceil(2) + extra_range) * 2);
        }
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// Picks the connection to the leader, or else the next open connection.
    fn link(&mut self) -> Option<(usize, SocketId)> {
        if let Some(leader) = self.leader
            && let Link::Open(connection) = self.links[leader].0
        {
            return Some((leader, connection));
        }
        for _ in 0..self.links.len() {
            self.round_robin = (self.round_robin + 1) % self.links.len();
            if let Link::Open(connection) = self.links[self.round_robin].0 {
                return Some((self.round_robin, connection));
            }
        }
        None
    }

    /// Occasionally picks a random node, as if the connection to the leader had just broken.
    fn misrouted_link(&mut self) -> Option<(usize, SocketId)> {
        if self.misroute_per_mille == 0 || !self.rng.chance(self.misroute_per_mille) {
            return None;
        }
        let node = self.rng.index(self.links.len());
        match self.links[node].0 {
            Link::Open(connection) => Some((node, connection)),
            _ => None,
        }
    }

    /// Sends the task's next request, or ends the task if it was canceled or is out of time.
    fn send_next(&mut self, now_us: Us, id: u64, actions: &mut Vec<ClientAction>) {
        let releases = |task: &Task| matches!(task.state, State::Releasing);
        let misrouted_link = match self.tasks.get(&id).is_some_and(releases) {
            true => self.misrouted_link(),
            false => None,
        };
        let link = self.link();
        let link = misrouted_link.or(link);
        let Some(task) = self.tasks.get_mut(&id) else {
            return;
        };
        let acquires = matches!(task.state, State::Pending);
        let left_us = task.deadline_us.saturating_sub(now_us);
        let gives_up = if acquires {
            !task.wanted || (left_us == 0 && (!task.try_once || task.sent_us > 0))
        } else {
            now_us >= task.release_until_us
        };
        if gives_up {
            self.tasks.remove(&id);
            return actions.push(ClientAction::Report(ClientView::GaveUp));
        }
        let Some((_, connection)) = link else {
            return actions.push(ClientAction::Timer(50 * MS, id));
        };
        self.request_count += 1;
        let request_id = (self.request_count << 8) | (self.number as u64 + 1);
        task.request = Some(request_id);
        self.requests.insert(request_id, (id, connection));
        let (request, timeout_us) = if acquires {
            let (key, lease_s) = self.key_generator.borrow_mut().next(&task.keys);
            task.state = State::Acquiring;
            task.sent_us = now_us;
            task.attempt = Some((key.clone(), lease_s));
            let wait_s = left_us.div_ceil(SECOND) as u8;
            let timeout_us = match wait_s {
                0 => TRY_TIMEOUT_US,
                wait_s => u64::from(wait_s) * SECOND + ACQUIRE_GRACE_US,
            };
            let request = Request {
                id: request_id,
                name: key,
                operation: Operation::Acquire { wait_s, lease_s },
            };
            (request, timeout_us)
        } else {
            let Some((key, _)) = task.attempt.clone() else {
                return;
            };
            let token = if task.behavior == Behavior::ForgesRelease && self.rng.chance(600) {
                let off = self.rng.range(1, 60);
                if self.rng.chance(500) {
                    task.token + off
                } else {
                    task.token - off
                }
            } else {
                task.token
            };
            let forges = task.behavior == Behavior::ForgesRelease && self.sets_per_mille > 0;
            let mismatched = forges && self.rng.chance(400);
            (
                release(request_id, token, key, mismatched),
                RELEASE_TIMEOUT_US,
            )
        };
        actions.push(ClientAction::Send(connection, request));
        let timer = id | (request_id << 20);
        actions.push(ClientAction::Timer(timeout_us, timer));
    }

    fn handle_reply(
        &mut self,
        now_us: Us,
        id: u64,
        request: u64,
        verdict: Verdict,
        actions: &mut Vec<ClientAction>,
    ) {
        if let Verdict::Moved(slot) = verdict {
            self.leader = slot.map(usize::from);
        } else if matches!(verdict, Verdict::NoLeader) {
            self.leader = None;
        }
        let hold_us = self.rng.range(1, 600) * MS;
        let Some(task) = self
            .tasks
            .get_mut(&id)
            .filter(|task| task.request == Some(request))
        else {
            return;
        };
        task.request = None;
        match (&task.state, verdict) {
            (State::Acquiring, Verdict::Acquired { token, .. }) => {
                task.token = token;
                let Some((key, lease_s)) = task.attempt.clone() else {
                    return;
                };
                let until_us = task.sent_us + u64::from(lease_s) * SECOND;
                let late = now_us > task.deadline_us && !task.try_once;
                if !task.wanted || late || now_us + 50 * MS > until_us {
                    task.state = State::Releasing;
                    task.release_until_us = now_us + RELEASE_RETRY_US;
                    return self.send_next(now_us, id, actions);
                }
                task.state = State::Holding;
                for key in keys_of(&key) {
                    actions.push(ClientAction::Report(ClientView::Holds {
                        key,
                        token,
                        until_us,
                    }));
                }
                let hold_us = match task.behavior {
                    Behavior::NeverReleases => until_us - now_us,
                    _ => hold_us.min(until_us - now_us),
                };
                actions.push(ClientAction::Timer(hold_us, id));
            }
            (State::Acquiring, Verdict::Moved(_) | Verdict::NoLeader) => {
                task.state = State::Pending;
                let pause_us = match verdict {
                    Verdict::Moved(Some(slot))
                        if matches!(self.links[usize::from(slot)].0, Link::Open(_)) =>
                    {
                        MS
                    }
                    _ => self.rng.range(50, 400) * MS,
                };
                actions.push(ClientAction::Timer(pause_us, id));
            }
            (State::Acquiring, _) => {
                self.tasks.remove(&id);
                actions.push(ClientAction::Report(ClientView::GaveUp));
            }
            (State::Releasing, Verdict::Released | Verdict::NotFound | Verdict::GroupMismatch) => {
                if task.behavior == Behavior::ForgesRelease {
                    task.behavior = Behavior::Normal;
                    return self.send_next(now_us, id, actions);
                }
                if task.repeats_left > 0 {
                    task.repeats_left -= 1;
                    return self.send_next(now_us, id, actions);
                }
                let token = task.token;
                self.tasks.remove(&id);
                actions.push(ClientAction::Report(ClientView::Released { token }));
            }
            (State::Releasing, _) => {
                let pause_us = self.rng.range(1, 100) * MS;
                actions.push(ClientAction::Timer(pause_us, id));
            }
            (State::Pending | State::Holding, _) => {}
        }
    }

    fn task_timer(&mut self, now_us: Us, id: u64, request: u64, actions: &mut Vec<ClientAction>) {
        let abandons = request == ABANDON_TIMER;
        let Some(task) = self.tasks.get_mut(&id) else {
            return;
        };
        if abandons {
            task.wanted = false;
            if task.behavior == Behavior::Disconnects
                && let Some(request) = task.request
                && let Some(&(_, connection)) = self.requests.get(&request)
            {
                return self.close(now_us, connection, actions);
            }
            return;
        }
        if request != 0 {
            // A request timeout closes the whole connection.
            if task.request == Some(request)
                && let Some(&(_, connection)) = self.requests.get(&request)
            {
                self.close(now_us, connection, actions);
            }
            return;
        }
        match task.state {
            State::Holding => {
                let Some((key, _)) = task.attempt.clone() else {
                    return;
                };
                let token = task.token;
                for key in keys_of(&key) {
                    actions.push(ClientAction::Report(ClientView::StoppedHolding {
                        key,
                        token,
                    }));
                }
                if task.behavior == Behavior::NeverReleases {
                    self.tasks.remove(&id);
                    return;
                }
                task.state = State::Releasing;
                task.release_until_us = now_us + RELEASE_RETRY_US;
                self.send_next(now_us, id, actions);
            }
            State::Pending => self.send_next(now_us, id, actions),
            State::Releasing if task.request.is_none() => self.send_next(now_us, id, actions),
            State::Acquiring | State::Releasing => {}
        }
    }

    fn close(&mut self, now_us: Us, connection: SocketId, actions: &mut Vec<ClientAction>) {
        actions.push(ClientAction::Close(connection));
        let link = Link::Open(connection);
        if let Some(node) = self.links.iter().position(|(open, _)| *open == link) {
            self.closed(now_us, node, connection, actions);
        }
    }

    fn closed(
        &mut self,
        now_us: Us,
        node: usize,
        connection: SocketId,
        actions: &mut Vec<ClientAction>,
    ) {
        if let Link::Open(open) = self.links[node].0
            && open != connection
        {
            return;
        }
        let backoff_us = self.links[node].1;
        self.links[node] = (Link::Down, (backoff_us * 2).min(BACKOFF_US.1));
        actions.push(ClientAction::Timer(backoff_us, CONNECT_TIMER + node as u64));
        if self.leader == Some(node) {
            self.leader = None;
        }
        let lost: Vec<(u64, u64)> = self
            .requests
            .iter()
            .filter(|(_, (_, on))| *on == connection)
            .map(|(&request, &(task, _))| (request, task))
            .collect();
        for (request, id) in lost {
            self.requests.remove(&request);
            let Some(task) = self
                .tasks
                .get_mut(&id)
                .filter(|task| task.request == Some(request))
            else {
                continue;
            };
            task.request = None;
            match task.state {
                // The acquire may have been granted, so it must not be retried.
                State::Acquiring => {
                    self.tasks.remove(&id);
                    actions.push(ClientAction::Report(ClientView::GaveUp));
                }
                State::Releasing => self.send_next(now_us, id, actions),
                State::Pending | State::Holding => {}
            }
        }
    }
}
