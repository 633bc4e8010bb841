//! Simulated applications. Each runs the Rust client's sans-IO core on its own drifting clock, and
//! sometimes misuses it.

use std::collections::BTreeMap;
use std::time::Duration;

use ticketing_client::limits::SILENCE_TIMEOUT;
use ticketing_client::sans_io::{CallId, ClientId, Config, Core, Keys, Mode, Recovery, Time};

use crate::host::SocketId;
use crate::plan::Plan;
use crate::world::clock::Clock;
use crate::world::events::Us;
use crate::world::rng::Rng;

/// The number of distinct lease durations, in seconds.
pub const LEASES_PER_NAME: u64 = 40;
/// In a run with waiting rooms, this many clients also play their gateways.
pub const GATEWAYS: usize = 2;

#[derive(Debug)]
pub struct Client {
    pub core: Core,
    pub recovery: Recovery,
    pub clock: Clock,
    /// The current socket for each link.
    pub sockets: Vec<Option<SocketId>>,
    /// The tasks that wait for a lock or hold one, by the ID of their acquire.
    pub tasks: BTreeMap<CallId, Task>,
    /// The time of the core's scheduled timeout.
    pub timer_us: Option<Us>,
}

#[derive(Clone, Debug)]
pub struct Task {
    pub behavior: Behavior,
    pub keys: Vec<String>,
    pub wait: Duration,
    pub started_at: Time,
    /// For a named acquire, the caller and the number of its request.
    pub caller: Option<(usize, u32)>,
    pub token: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behavior {
    Normal,
    /// Cancels the acquire while waiting.
    Cancels,
    RepeatsRelease,
    /// Sends a release with the wrong token or keys before the correct one.
    ForgesRelease,
    /// Holds the lock until the last moment of its lease.
    NeverReleases,
}

pub fn client_id(client: usize) -> ClientId {
    ClientId([client as u8; 16])
}

pub fn to_keys(keys: &[String]) -> Keys {
    let keys = match keys {
        [key] => Keys::one(key.as_str().into()),
        _ => Keys::set(keys),
    };
    keys.expect("valid keys")
}

impl Client {
    pub fn new(number: usize, plan: &Plan, rng: &mut Rng) -> Self {
        let recovery = match *rng.pick(plan.recoveries) {
            _ if plan.has_rooms() && number < GATEWAYS => Recovery::Resume,
            recovery => recovery,
        };
        // A seed is a slot number, which leads to that slot's current node as a proxy would. Every
        // other extended client must discover all nodes but one.
        let seeds = if number % 2 == 1 && recovery != Recovery::PlainV3 {
            1
        } else {
            plan.nodes
        };
        let config = Config {
            client_id: client_id(number),
            name: format!("client {number}"),
            mode: if plan.nodes == 1 {
                Mode::Single
            } else {
                Mode::Cluster
            },
            addresses: (number..number + seeds)
                .map(|it| (it % plan.nodes).to_string().into())
                .collect(),
            recovery,
            silence_timeout: SILENCE_TIMEOUT,
            seed: rng.draw(),
        };
        Self {
            core: Core::new(config),
            recovery,
            clock: Clock::new(0, Plan::draw_drift_ppm(rng)),
            sockets: vec![None; seeds],
            tasks: BTreeMap::new(),
            timer_us: None,
        }
    }

    pub fn now(&self, now_us: Us) -> Time {
        Duration::from_micros(self.clock.local_us(now_us))
    }

    pub fn unfinished(&self) -> usize {
        self.tasks.len() + self.core.stats().in_flight
    }
}

/// Chooses the keys and lease of each acquire.
///
/// A version 3 Grant does not name its request. So every acquire of a key uses a different lease,
/// by which the checkers match the two. When the leases run out, the key gets a new name.
#[derive(Debug, Default)]
pub struct Workload {
    acquires: BTreeMap<u64, u64>,
}

impl Workload {
    /// Returns sorted keys and a lease in seconds.
    pub fn next(&mut self, plan: &Plan, rng: &mut Rng) -> (Vec<String>, u64) {
        let mut keys = vec![rng.below(plan.keys as u64)];
        // Odd-numbered keys are always acquired alone. This leaves some keys for the lock handoff
        // checker, which ignores any key used in a key set.
        if keys[0].is_multiple_of(2) && rng.chance(plan.sets_per_mille) {
            let extra_max = if rng.chance(50) { 15 } else { 3 };
            for _ in 0..rng.range(1, extra_max) {
                // Sometimes include keys that single-key requests never use.
                let unshared = if rng.chance(300) { 20 } else { 0 };
                keys.push(2 * rng.below(plan.keys.max(3).div_ceil(2) as u64 + unshared));
            }
        }
        keys.sort_unstable();
        keys.dedup();
        let count = self.acquires.entry(keys[0]).or_default();
        *count += 1;
        let lease_s = 1 + *count * 17 % LEASES_PER_NAME;
        let name = |key| {
            format!(
                "gate-{key}.{}",
                self.acquires.get(key).unwrap_or(&0) / LEASES_PER_NAME
            )
        };
        let mut names: Vec<String> = keys.iter().map(name).collect();
        names.sort_unstable();
        (names, lease_s)
    }
}
