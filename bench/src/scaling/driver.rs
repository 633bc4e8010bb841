//! The scaling workload: lock handoffs on keys that are always held.
//!
//! All keys are acquired at the start. Each requester then repeatedly acquires a random key, and
//! the driver releases a key as soon as it has a waiter.
//!
//! This workload sends raw frames from one thread instead of using the engine's task per request,
//! because a client library would saturate before the server does.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use ticketing_loadgen::checker::Violation;
use ticketing_loadgen::latency::Latencies;
use ticketing_protocol::{Reply, Request};

use super::connections::{Connections, Wire};
use crate::Result;

/// The protocol's maximum wait and lease, so that nothing times out or expires.
const WAIT_S: u8 = 255;
const LEASE_S: u8 = 250;
/// Few enough acquires at once that the server does not shed them.
const SETUP_BATCH: usize = 128;
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_TIMEOUT: Duration = Duration::from_millis(100);
/// The length of the time slices used to find a run's lowest throughput.
pub const SLICE: Duration = Duration::from_millis(250);

/// The first request ID for releases. It is far above the IDs of acquires, which are the
/// requester's index plus 1, so the two never collide.
const FIRST_RELEASE_ID: u64 = 1 << 40;

/// The size of the workload.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// Held keys.
    pub keys: usize,
    /// Concurrent acquires.
    pub requesters: usize,
    /// Connections, used round-robin.
    pub connections: usize,
}

/// The result of one measurement.
#[derive(Debug)]
pub struct Sample {
    /// The measurement time.
    pub elapsed: Duration,
    /// Completed handoffs.
    pub handoffs: u64,
    /// Handoffs per second in the slowest [`SLICE`], which reveals stalls that the mean hides.
    pub slowest_per_s: f64,
    /// Lock handoff latency: from sending the release or the acquire, whichever was later, to
    /// receiving the grant.
    pub latency: Latencies,
}

#[derive(Clone, Copy, Debug, Default)]
struct Key {
    /// The token of the latest grant, or 0.
    token: u64,
    waiters: u32,
    /// When this key's latest release was sent. Cleared when the next grant arrives.
    released_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Requester {
    key: usize,
    sent_at: Instant,
    /// The highest token seen before the acquire was sent.
    previous: u64,
}

/// Drives the workload. Methods fail on I/O errors, unexpected replies and violations.
pub struct Driver {
    connections: Connections,
    keys: Vec<Key>,
    requesters: Vec<Requester>,
    rng: fastrand::Rng,
    name: Vec<u8>,
    next_connection: usize,
    next_release_id: u64,
    highest: u64,
    outstanding: usize,
    handoffs: u64,
    latency: Latencies,
    /// Whether a requester sends a new acquire after each grant.
    running: bool,
    replies: Vec<Reply>,
}

impl Driver {
    /// Connects and acquires every key.
    pub fn start(addr: SocketAddr, shape: Shape, wire: Wire, seed: u64) -> Result<Self> {
        let requester = Requester {
            key: 0,
            sent_at: Instant::now(),
            previous: 0,
        };
        let mut driver = Self {
            connections: Connections::connect(addr, shape.connections, wire)?,
            keys: vec![Key::default(); shape.keys],
            requesters: vec![requester; shape.requesters.max(SETUP_BATCH.min(shape.keys))],
            rng: fastrand::Rng::with_seed(seed),
            name: Vec::new(),
            next_connection: 0,
            next_release_id: FIRST_RELEASE_ID,
            highest: 0,
            outstanding: 0,
            handoffs: 0,
            latency: Latencies::default(),
            running: false,
            replies: Vec::new(),
        };
        driver.acquire_all()?;
        driver.requesters.truncate(shape.requesters);
        driver.requesters.shrink_to_fit();
        Ok(driver)
    }

    /// Runs the workload for `time`.
    pub fn run(&mut self, time: Duration) -> Result<Sample> {
        if !self.running {
            self.running = true;
            for requester in 0..self.requesters.len() {
                let key = self.rng.usize(..self.keys.len());
                self.acquire(requester, key);
            }
        }
        self.handoffs = 0;
        self.latency.clear();
        let begin = Instant::now();
        let mut slowest_per_s = f64::INFINITY;
        while begin.elapsed() < time {
            let before = (Instant::now(), self.handoffs);
            self.poll_for(SLICE)?;
            let rate = (self.handoffs - before.1) as f64 / before.0.elapsed().as_secs_f64();
            slowest_per_s = slowest_per_s.min(rate);
        }
        Ok(Sample {
            elapsed: begin.elapsed(),
            handoffs: self.handoffs,
            slowest_per_s,
            latency: std::mem::take(&mut self.latency),
        })
    }

    /// Stops sending acquires and waits for all replies, leaving every key held.
    pub fn settle(&mut self) -> Result<()> {
        self.running = false;
        self.poll_until(|driver| driver.outstanding == 0)
    }

    /// Reconnects after a server restart.
    pub fn reconnect(&mut self, addr: SocketAddr) -> Result<()> {
        assert_eq!(self.outstanding, 0, "call settle before reconnect");
        self.connections =
            Connections::connect(addr, self.connections.count(), self.connections.wire())?;
        Ok(())
    }

    /// The highest fencing token received so far. Within a term, tokens rise with the log index.
    pub fn highest_token(&self) -> u64 {
        self.highest
    }

    fn acquire_all(&mut self) -> Result<()> {
        let keys = self.keys.len();
        for first in (0..keys).step_by(SETUP_BATCH) {
            let batch = first..keys.min(first + SETUP_BATCH);
            for (requester, key) in batch.enumerate() {
                self.keys[key].released_at = Some(Instant::now());
                self.acquire(requester, key);
            }
            self.poll_until(|driver| driver.outstanding == 0)?;
        }
        Ok(())
    }

    fn poll_for(&mut self, time: Duration) -> Result<()> {
        let end = Instant::now() + time;
        self.poll_until(|_| Instant::now() >= end)
    }

    fn poll_until(&mut self, mut done: impl FnMut(&Self) -> bool) -> Result<()> {
        let mut last_reply = Instant::now();
        while !done(self) {
            let mut replies = std::mem::take(&mut self.replies);
            self.connections.poll(POLL_TIMEOUT, &mut replies)?;
            let now = Instant::now();
            if !replies.is_empty() {
                last_reply = now;
            } else if now.duration_since(last_reply) > REPLY_TIMEOUT {
                return Err(format!("{} requests got no reply", self.outstanding).into());
            }
            for reply in replies.drain(..) {
                self.handle_reply(reply, now)?;
            }
            self.replies = replies;
        }
        Ok(())
    }

    fn handle_reply(&mut self, reply: Reply, now: Instant) -> Result<()> {
        match reply {
            Reply::Acquired { request_id, token } if request_id < FIRST_RELEASE_ID => {
                self.outstanding -= 1;
                self.granted(request_id as usize - 1, token, now)
            }
            Reply::Released { request_id } if request_id >= FIRST_RELEASE_ID => {
                self.outstanding -= 1;
                Ok(())
            }
            other => Err(format!("unexpected reply: {other:?}").into()),
        }
    }

    fn granted(&mut self, requester: usize, token: u64, now: Instant) -> Result<()> {
        let Requester {
            key,
            sent_at,
            previous,
        } = self.requesters[requester];
        let state = &mut self.keys[key];
        let Some(released_at) = state.released_at.take() else {
            let (key, first, second) = (key as u32, state.token, token);
            return Err(Violation::Overlap { key, first, second }.into());
        };
        if token <= previous {
            return Err(Violation::TokenRegression { token, previous }.into());
        }
        self.highest = self.highest.max(token);
        state.token = token;
        state.waiters -= 1;
        let has_waiters = state.waiters > 0;
        let elapsed = now.duration_since(released_at.max(sent_at));
        self.latency.add(elapsed.as_nanos() as u64);
        self.handoffs += 1;
        if has_waiters {
            self.release(key);
        }
        if self.running {
            let next = self.rng.usize(..self.keys.len());
            self.acquire(requester, next);
        }
        Ok(())
    }

    /// Sends an acquire for `key`. Also releases the key's current grant, unless that release is
    /// already in flight.
    fn acquire(&mut self, requester: usize, key: usize) {
        self.requesters[requester] = Requester {
            key,
            sent_at: Instant::now(),
            previous: self.highest,
        };
        name_of(key, &mut self.name);
        let request = Request::Acquire {
            request_id: requester as u64 + 1,
            wait_s: WAIT_S,
            lease_s: LEASE_S,
            key: &self.name,
        };
        self.next_connection = (self.next_connection + 1) % self.connections.count();
        self.connections.send(self.next_connection, &request);
        self.outstanding += 1;
        self.keys[key].waiters += 1;
        if self.keys[key].released_at.is_none() {
            self.release(key);
        }
    }

    fn release(&mut self, key: usize) {
        let state = &mut self.keys[key];
        state.released_at = Some(Instant::now());
        name_of(key, &mut self.name);
        let request = Request::Release {
            request_id: self.next_release_id,
            token: state.token,
            key: &self.name,
        };
        self.next_release_id += 1;
        self.connections.send(self.next_connection, &request);
        self.outstanding += 1;
    }
}

/// Writes a name such as `sale/2026-07/seat-0000123` without allocating.
fn name_of(key: usize, name: &mut Vec<u8>) {
    name.clear();
    name.extend_from_slice(b"sale/2026-07/seat-0000000");
    let mut rest = key;
    for digit in name.iter_mut().rev().take(7) {
        *digit = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ceiling::Ceiling;

    /// Starts the workload against the minimal server, running in this process.
    fn driver(keys: usize, requesters: usize) -> Driver {
        let ceiling = Ceiling::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let addr = ceiling.local_addr().unwrap();
        std::thread::spawn(move || ceiling.run());
        let connections = 3;
        let shape = Shape {
            keys,
            requesters,
            connections,
        };
        Driver::start(addr, shape, Wire::V3, 1).unwrap()
    }

    #[test]
    fn hands_off_and_keeps_all_keys_held() {
        for (keys, requesters) in [(1, 1), (1, 20), (5, 20), (5_000, 20)] {
            let mut driver = driver(keys, requesters);
            let sample = driver.run(Duration::from_millis(100)).unwrap();
            assert!(sample.handoffs > 0 && sample.latency.count() == sample.handoffs);
            driver.settle().unwrap();
            let is_held =
                |key: &Key| key.token > 0 && key.released_at.is_none() && key.waiters == 0;
            assert!(driver.keys.iter().all(is_held));
        }
    }

    #[test]
    fn detects_violations() {
        let mut driver = driver(2, 1);
        let token = driver.highest + 1;
        let request_id = 1;
        let grant = |token| Reply::Acquired { request_id, token };
        driver.requesters[0] = Requester {
            key: 1,
            sent_at: Instant::now(),
            previous: driver.highest,
        };
        driver.outstanding = 3;
        let result = driver.handle_reply(grant(token), Instant::now());
        assert!(result.unwrap_err().to_string().contains("overlap: key 1"));
        driver.keys[1].released_at = Some(Instant::now());
        let result = driver.handle_reply(grant(token - 1), Instant::now());
        assert!(result.unwrap_err().to_string().contains("token regression"));
        let result = driver.handle_reply(Reply::Busy { request_id }, Instant::now());
        assert!(result.unwrap_err().to_string().contains("unexpected reply"));
    }
}
