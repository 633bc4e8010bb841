//! Clients that disconnect while holding a lock, while waiting, or just as they are granted one.

use std::time::{Duration, Instant};

use fastrand::Rng;
use rustix::process::Signal;
use ticketing_harness::raw::is_closed;
use ticketing_harness::usage::raise_open_files;
use ticketing_harness::{
    Options, RawClient, SLACK, Server, TIMEOUT, millis, time_limit, wait_until,
};
use ticketing_protocol::Reply;

/// Long enough never to expire during a test.
const LONG_LEASE_S: u8 = 250;
const LONG_WAIT_S: u8 = 120;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disconnect {
    /// TCP FIN.
    Close,
    /// TCP RST.
    Reset,
}

const DISCONNECTS: [Disconnect; 2] = [Disconnect::Close, Disconnect::Reset];

impl Disconnect {
    fn apply(self, mut client: RawClient) {
        match self {
            // Dropping alone sends no FIN while another test's forked child shares the socket.
            Disconnect::Close => client.half_close(),
            Disconnect::Reset => client.reset(),
        }
    }
}

#[test]
fn dead_holder_keeps_its_lock_until_lease_expiry() {
    let server = Server::start(Options::shards(3));
    std::thread::scope(|scope| {
        for disconnect in DISCONNECTS {
            for lease_s in [1, 2] {
                let server = &server;
                scope.spawn(move || check_expiry_after_disconnect(server, disconnect, lease_s));
            }
        }
    });
    server.wait_metric("locks_held", 4);
    server.wait_metric("expired", 4);
}

fn check_expiry_after_disconnect(server: &Server, disconnect: Disconnect, lease_s: u8) {
    let lease = Duration::from_secs(u64::from(lease_s));
    // The server extends each lease slightly to allow for clock drift.
    let server_lease = lease.mul_f64(1.001) + Duration::from_millis(20);
    // Allow for rounding error, because the server measures time in whole milliseconds.
    let rounding = Duration::from_millis(2);

    let key = format!("{disconnect:?}-{lease_s}");
    let mut holder = RawClient::connect(server.address);
    let mut waiter = RawClient::connect(server.address);
    let requested = Instant::now();
    let token = holder.hold(&key, lease_s);
    let granted = Instant::now();
    waiter.send_acquire(&key, LONG_WAIT_S, LONG_LEASE_S);
    disconnect.apply(holder);
    let reply = waiter.reply();
    let (since_requested, since_granted) = (requested.elapsed(), granted.elapsed());
    assert!(
        matches!(reply, Reply::Acquired { token: next, .. } if next > token),
        "{key}: {reply:?}"
    );
    assert!(
        since_requested + rounding >= server_lease,
        "{key}: handed off too early, after {since_requested:?}"
    );
    assert!(
        since_granted < time_limit(server_lease + SLACK),
        "{key}: handed off too late, after {since_granted:?}"
    );
    println!(
        "{disconnect:?}, lease {lease:?}: the next waiter got the lock after {since_granted:?}"
    );
}

/// Reading the closes leaves time to commit a lock handoff.
#[test]
fn mass_disconnect_is_read_before_the_next_grant() {
    const DYING: u64 = 2_000;
    assert!(
        raise_open_files() >= DYING + 256,
        "the open file limit is too low; raise `ulimit -n`"
    );
    let server = Server::start(Options::shards(2));
    let mut holder = RawClient::connect(server.address);
    let token = holder.hold("key", LONG_LEASE_S);
    let wait = |position| {
        let mut waiter = RawClient::connect(server.address);
        waiter.send_acquire("key", LONG_WAIT_S, LONG_LEASE_S);
        if position == 1 || position >= DYING {
            server.wait_metric("waiting", position);
        }
        waiter
    };
    let dying = Vec::from_iter((1..=DYING).map(wait));
    let mut survivor = wait(DYING + 1);

    // The signal must take effect before the release.
    server.signal(Signal::STOP);
    std::thread::sleep(millis(500));
    holder.send_release("key", token);
    // The first waiter's close is the last to be read.
    for waiter in dying.into_iter().rev() {
        Disconnect::Close.apply(waiter);
    }
    server.signal(Signal::CONT);
    let reply = survivor.try_reply(TIMEOUT);
    assert!(
        matches!(reply, Ok(Reply::Acquired { .. })),
        "a disconnected waiter holds the lock: {reply:?}"
    );
}

const SEED: u64 = 20_260_417;

/// Indexes into [`Race::latency_us`].
const FREE: usize = 0;
const HANDOFF: usize = 1;

/// Races client disconnects against grants.
struct Race {
    server: Server,
    /// Holds the keys that the disconnecting clients wait for.
    holder: RawClient,
    /// The client that checks whether a key is free.
    checker: RawClient,
    rng: Rng,
    /// How long to wait before disconnecting so as to race the grant, for a free key and for a held
    /// one. Decreased when the grant wins the race, and increased when the disconnect wins.
    latency_us: [u64; 2],
    keys: Vec<String>,
    delivered: u64,
    released: u64,
}

#[test]
fn disconnect_racing_a_grant_leaks_no_lock() {
    race_disconnects(20);
}

#[test]
#[ignore = "slow: make bounds"]
fn bounds_many_disconnects_racing_grants_leak_no_lock() {
    race_disconnects(250);
}

/// Races until each side has won `wins` times: the disconnect, and the reply.
fn race_disconnects(wins: u64) {
    let mut race = Race::new();
    while race.delivered < wins || race.released < wins {
        let (delivered, released) = (race.delivered, race.released);
        assert!(
            delivered + released < 100 * wins,
            "inconclusive: {delivered} disconnects after the reply, {released} before"
        );
        race.half_close_after_acquire();
        race.half_close_during_handoff();
        race.reset_before_handoff();
        race.disconnect_with_short_lease();
    }
    let (delivered, released) = (race.delivered, race.released);

    // Every lock that is still held has a 1 s lease, so all of them must expire soon.
    let deadline = Instant::now() + time_limit(millis(1_021) + SLACK);
    while race.server.metric("locks_held") > 0 {
        assert!(Instant::now() < deadline, "a lock outlived its lease");
        std::thread::sleep(millis(50));
    }
    for key in &race.keys {
        let token = race.checker.hold(key, LONG_LEASE_S);
        race.checker.release_held(key, token);
    }
    assert_eq!(race.server.metric("grants_rejected"), 0);
    println!(
        "{} disconnects timed around the reply latency ({:?} us), seed {SEED}: {delivered} \
         after the reply, {released} before; {} undelivered grants, {} expired",
        race.keys.len(),
        race.latency_us,
        race.server.metric("grants_abandoned"),
        race.server.metric("expired"),
    );
}

impl Race {
    fn new() -> Self {
        let server = Server::start(Options::shards(3));
        let holder = RawClient::connect(server.address);
        let checker = RawClient::connect(server.address);
        Self {
            server,
            holder,
            checker,
            rng: Rng::with_seed(SEED),
            latency_us: [500; 2],
            keys: Vec::new(),
            delivered: 0,
            released: 0,
        }
    }

    /// A half-closed client can still read, so the test knows whether the grant was delivered.
    fn half_close_after_acquire(&mut self) {
        let key = self.new_key();
        let mut client = RawClient::connect(self.server.address);
        client.send_acquire(&key, 0, LONG_LEASE_S);
        self.pause(FREE);
        client.half_close();
        self.check_outcome(FREE, &key, client);
    }

    fn half_close_during_handoff(&mut self) {
        let key = self.new_key();
        let (mut client, token) = self.queue_waiter(&key, LONG_LEASE_S);
        let release = self.holder.send_release(&key, token);
        self.pause(HANDOFF);
        client.half_close();
        self.check_outcome(HANDOFF, &key, client);
        self.expect_released(release);
    }

    /// No reply can be written after a TCP reset, so the server must release any lock that it
    /// grants to this client.
    fn reset_before_handoff(&mut self) {
        let key = self.new_key();
        let (client, token) = self.queue_waiter(&key, LONG_LEASE_S);
        client.reset();
        if self.rng.bool() {
            self.pause(HANDOFF);
        }
        let release = self.holder.send_release(&key, token);
        self.expect_released(release);
        self.expect_free(&key);
    }

    /// Disconnects a client around the time of its grant. The server may consider the grant
    /// delivered and keep the lock, so a 1 s lease ensures that the key is freed.
    fn disconnect_with_short_lease(&mut self) {
        let disconnect = DISCONNECTS[self.rng.u64(..2) as usize];
        let key = self.new_key();
        if self.rng.bool() {
            let mut client = RawClient::connect(self.server.address);
            client.send_acquire(&key, 0, 1);
            self.pause(FREE);
            disconnect.apply(client);
        } else {
            let (client, token) = self.queue_waiter(&key, 1);
            let release = self.holder.send_release(&key, token);
            self.pause(HANDOFF);
            disconnect.apply(client);
            self.expect_released(release);
        }
    }

    fn new_key(&mut self) -> String {
        let key = format!("key-{}", self.keys.len());
        self.keys.push(key.clone());
        key
    }

    /// Locks `key` and queues a new client for it. Returns that client and the holder's token.
    fn queue_waiter(&mut self, key: &str, lease_s: u8) -> (RawClient, u64) {
        let token = self.holder.hold(key, LONG_LEASE_S);
        let mut client = RawClient::connect(self.server.address);
        client.send_acquire(key, LONG_WAIT_S, lease_s);
        self.server.wait_metric("waiting", 1);
        (client, token)
    }

    /// Sleeps for a random time of up to twice the estimated reply latency, so that the next
    /// action races with the reply.
    fn pause(&mut self, kind: usize) {
        let pause = Duration::from_micros(self.rng.u64(..2 * self.latency_us[kind] + 1));
        std::thread::sleep(pause);
    }

    /// Checks that the key is held if the grant was delivered, and is released otherwise.
    fn check_outcome(&mut self, kind: usize, key: &str, mut client: RawClient) {
        match client.try_reply(TIMEOUT) {
            Ok(Reply::Acquired { token, .. }) => {
                let reply = self.checker.acquire(key, 0, 1);
                assert!(matches!(reply, Reply::Busy { .. }), "{key}: {reply:?}");
                self.checker.release_held(key, token);
                self.delivered += 1;
                self.latency_us[kind] -= self.latency_us[kind] / 4;
            }
            Ok(other) => panic!("{key}: {other:?}"),
            Err(error) => {
                assert!(is_closed(&error), "{key}: {error}");
                self.expect_free(key);
                self.released += 1;
                self.latency_us[kind] += self.latency_us[kind] / 4 + 1;
            }
        }
    }

    fn expect_free(&mut self, key: &str) {
        let checker = &mut self.checker;
        wait_until("the undelivered grant is released", || {
            match checker.acquire(key, 0, LONG_LEASE_S) {
                Reply::Acquired { token, .. } => {
                    checker.release_held(key, token);
                    true
                }
                Reply::Busy { .. } => false,
                other => panic!("{key}: {other:?}"),
            }
        });
    }

    fn expect_released(&mut self, request_id: u64) {
        let reply = self.holder.reply();
        // If the disk stalls, the release times out as indeterminate but still commits later.
        let is_in_log = reply == Reply::Indeterminate { request_id };
        assert!(
            reply == Reply::Released { request_id } || is_in_log,
            "{reply:?}"
        );
    }
}
