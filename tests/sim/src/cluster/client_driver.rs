//! Drives the production client core in place of tokio, and plays the application that calls it.

use std::time::Duration;

use ticketing_client::sans_io::{self, CallId, Dismissal, Grant, Keys, Reason, Recovery};
use ticketing_client::{AcquireError, AcquireOptions, LinkError, MaxHolders};
use ticketing_raftlog::Durability;
use ticketing_raftlog::raft::Role;

use super::callers::Forwarded;
use super::sim::{Event, LAST_REQUEST_US, Sim};
use super::transport::{Endpoint, Packet};
use crate::clients::{Behavior, Task, to_keys};
use crate::host::host_at;
use crate::messages::Request;
use crate::plan::{Fault, Focus, MS};

/// Concurrent tasks per client.
const TASKS_MAX: usize = 12;

#[derive(Debug)]
pub enum Timer {
    NextTask,
    Cancel(CallId),
    Release(CallId),
    NextAttempt(usize),
    Forward(Forwarded),
    Core,
}

impl Sim {
    pub fn client_timer(&mut self, client: usize, timer: &Timer) {
        let (now_us, state) = (self.now_us(), &mut self.clients[client]);
        let may_request = now_us < self.plan.heal_at_us + LAST_REQUEST_US;
        match *timer {
            Timer::NextAttempt(caller) if may_request => self.next_attempt(caller),
            Timer::Forward(request) if may_request => self.forward(client, request),
            Timer::NextTask if may_request => {
                if state.tasks.len() < TASKS_MAX {
                    self.begin_task(client);
                }
                let think_us = self.rng.range(1, 2 * self.plan.think_us);
                self.events
                    .after(think_us, Event::Client(client, Timer::NextTask));
            }
            Timer::Cancel(call) if state.core.cancel(call) => drop(state.tasks.remove(&call)),
            Timer::Release(call) => {
                self.strand_on_deposed_leader(client);
                self.release(client, call);
            }
            Timer::Core if state.timer_us == Some(now_us) => {
                state.timer_us = None;
                state.core.handle_timeout(state.now(now_us));
            }
            _ => return,
        }
        self.flush_client(client);
    }

    pub fn deliver_to_client(&mut self, client: usize, link: usize, packet: Packet) {
        let slot = self
            .host_of_link(client, link)
            .map_or(0, |host| self.hosts[host].slot);
        let (now, core) = (
            self.clients[client].now(self.now_us()),
            &mut self.clients[client].core,
        );
        match packet {
            Packet::Accepted => core.connected(now, link, slot),
            Packet::Data(bytes) => core.received(now, link, &bytes),
            _ => core.disconnected(
                now,
                link,
                LinkError::ClosedByServer {
                    address: "node".into(),
                },
            ),
        }
        self.flush_client(client);
    }

    fn host_of_link(&self, client: usize, link: usize) -> Option<usize> {
        self.sockets[self.clients[client].sockets[link]? ^ 1].host
    }

    fn begin_task(&mut self, client: usize) {
        use Behavior::{Cancels, ForgesRelease, NeverReleases, Normal, RepeatsRelease};
        let (state, rng) = (&self.clients[client], &mut self.rng);
        let behavior = match rng.chance(self.plan.misbehave_per_mille) {
            true => *rng.pick(&[
                Cancels,
                Cancels,
                RepeatsRelease,
                ForgesRelease,
                NeverReleases,
            ]),
            false => Normal,
        };
        let (keys, mut lease_s) = self.workload.next(&self.plan, rng);
        if state.recovery != Recovery::PlainV3 && rng.chance(500) {
            // The lease counts from the grant, so it may be much shorter than the wait.
            lease_s = rng.range(1, 2);
        } else if state.recovery != Recovery::PlainV3 && self.plan.focus == Focus::DroppedWrites {
            // A wait for the longest lease would leave no time for a second dropped write.
            lease_s = lease_s.div_ceil(8);
        }
        let wait = Duration::from_millis(if rng.chance(150) {
            0
        } else {
            rng.range(1, 12_000)
        });
        let mut options = AcquireOptions::lease(Duration::from_secs(lease_s))
            .wait(wait)
            .position_updates(rng.chance(500));
        let mut target = to_keys(&keys);
        if state.recovery != Recovery::PlainV3 && rng.chance(self.plan.sharing_per_mille) {
            let mut mode = || MaxHolders::from_others(*rng.pick(&[0, 0, 1, 2, u16::MAX, u16::MAX]));
            if keys.len() > 1 {
                target = Keys::mixed(&Vec::from_iter(keys.iter().map(|key| (key, mode()))))
                    .expect("valid keys");
            } else {
                options = mode()
                    .limit()
                    .map_or(options.shared(), |count| options.permits(count.into()));
            }
            if rng.chance(500) {
                options = options.dismissible();
            }
        }
        let task = Task {
            behavior,
            keys,
            wait,
            started_at: Duration::ZERO,
            caller: None,
            token: None,
        };
        match state.recovery != Recovery::PlainV3 && rng.chance(self.plan.named_per_mille) {
            true => self.add_caller(task, target, options),
            false => self.start_task(client, task, target, options),
        }
    }

    pub(super) fn start_task(
        &mut self,
        client: usize,
        mut task: Task,
        target: Keys,
        options: AcquireOptions,
    ) {
        let (now_us, state, rng) = (self.now_us(), &mut self.clients[client], &mut self.rng);
        task.started_at = state.now(now_us);
        let call = state.core.acquire(task.started_at, target, options);
        let (call, behavior) = (call.expect("a valid acquire"), task.behavior);
        state.tasks.insert(call, task);
        if behavior == Behavior::Cancels {
            let delay_max_us = *rng.pick(&[10 * MS, 3_000 * MS]);
            self.events.after(
                rng.below(delay_max_us),
                Event::Client(client, Timer::Cancel(call)),
            );
        }
    }

    fn granted(&mut self, client: usize, call: CallId, grant: Grant) {
        let (now_us, state) = (self.now_us(), &mut self.clients[client]);
        let until_us = state
            .clock
            .when_us(now_us, grant.valid_until.as_millis() as u64);
        if let Some(task) = state.tasks.get_mut(&call) {
            task.token = Some(grant.token);
            if let Some((caller, number)) = task.caller {
                if self.callers[caller].accepts(number) {
                    self.checkers.reached("grants to callers");
                } else {
                    // The gateway only reserves the lock, until a later request replaces the grant.
                    self.checkers.release_requested(grant.token);
                    task.behavior = Behavior::Normal;
                }
            }
            let release_us = match task.behavior {
                Behavior::NeverReleases => until_us,
                _ => until_us.min(now_us + self.rng.range(1, 600) * MS),
            };
            self.events
                .at(release_us, Event::Client(client, Timer::Release(call)));
        }
        self.checkers.holds(grant, until_us);
    }

    /// While two nodes believe that they lead, leaves the client connected only to the deposed one.
    pub(super) fn strand_on_deposed_leader(&mut self, client: usize) {
        let is_deposed = |host: &usize| {
            self.core(*host)
                .is_some_and(|core| core.role() == Role::Leader)
                && self.leader() != Some(*host)
        };
        if self.scenario.is_some()
            && let Some(deposed) = self.addresses.iter().copied().find(is_deposed)
        {
            for link in 0..self.clients[client].sockets.len() {
                if self
                    .host_of_link(client, link)
                    .is_some_and(|host| host != deposed)
                {
                    self.deliver_to_client(client, link, Packet::Reset);
                }
            }
        }
    }

    fn release(&mut self, client: usize, call: CallId) {
        let (now, state) = (
            self.clients[client].now(self.now_us()),
            &mut self.clients[client],
        );
        let Some(Task {
            behavior,
            keys,
            token: Some(token),
            ..
        }) = state.tasks.remove(&call)
        else {
            unreachable!("only a holder has a release timer");
        };
        let dismisses =
            state.recovery != Recovery::PlainV3 && self.rng.chance(self.plan.sharing_per_mille / 2);
        let (selection, reopens) = (self.rng.draw(), self.rng.chance(300));
        let duration_ms = match reopens || self.rng.chance(500) {
            true => 0,
            false => self.rng.range(1, 4_000) as u16,
        };
        let mut release = |keys: &[String], token: u64| {
            self.checkers.release_requested(token);
            if !dismisses {
                return state.core.release_in_background(now, to_keys(keys), token);
            }
            let dismissal = Dismissal {
                keys: (selection % (1 << keys.len())) as u16,
                reason: Reason::new(token.to_string()).filter(|_| !reopens),
                duration_ms,
            };
            state
                .core
                .release_and_dismiss(now, to_keys(keys), token, dismissal)
                .expect("few releases are pending");
        };
        match (behavior, &keys[..]) {
            (Behavior::NeverReleases, _) => return,
            (Behavior::Normal | Behavior::Cancels, _) => {}
            (Behavior::RepeatsRelease, _) => release(&keys, token),
            (Behavior::ForgesRelease, _) if self.rng.chance(500) => {
                release(&keys, token + self.rng.below(120) - 60)
            }
            (Behavior::ForgesRelease, [key]) => release(&[key.clone(), format!("{key}~")], token),
            (Behavior::ForgesRelease, _) => {
                release(std::slice::from_ref(self.rng.pick(&keys)), token)
            }
        }
        release(&keys, token);
    }

    fn failed(&mut self, client: usize, call: CallId, error: &AcquireError) {
        let (now, state) = (
            self.clients[client].now(self.now_us()),
            &mut self.clients[client],
        );
        let has_time = state
            .tasks
            .remove(&call)
            .is_some_and(|task| now < task.started_at + task.wait);
        // A single node's Indeterminate reply to a resume is final. A clock jump makes it early, and a node
        // that has lost its log sends it at once.
        let has = |fault| self.plan.faults.contains(&fault);
        let loses_log = has(Fault::DroppedWrite) && self.plan.durability == Durability::Memory;
        let is_excused = self.plan.nodes == 1 && (has(Fault::ClockJump) || loses_log);
        if has_time
            && !is_excused
            && state.recovery == Recovery::Resume
            && matches!(error, AcquireError::Indeterminate(_))
        {
            let message =
                format!("acquire {call} of client {client} failed instead of resuming: {error}");
            self.checkers.check("resume", Err(message));
        }
    }

    pub(super) fn flush_client(&mut self, client: usize) {
        for link in 0..self.clients[client].sockets.len() {
            self.transmit(client, link);
        }
        while let Some(event) = self.clients[client].core.poll_event() {
            self.trace(|| format!("client {client}: {event:?}"));
            match event {
                sans_io::Event::Connect(link, address) => {
                    let host = match address.parse::<usize>() {
                        Ok(slot) => self.addresses[slot],
                        Err(_) => host_at(&address.parse().expect("an advertised address")),
                    };
                    let sockets = &mut self.clients[client].sockets;
                    sockets.resize(sockets.len().max(link + 1), None);
                    let socket = self.dial(None, Endpoint::Client { client, link }, host);
                    self.sockets[socket ^ 1].client = client;
                    self.clients[client].sockets[link] = Some(socket);
                }
                sans_io::Event::Down(_, error @ LinkError::Protocol { .. }) => panic!("{error}"),
                sans_io::Event::Down(link, _) => {
                    if let Some(socket) = self.clients[client].sockets[link].take() {
                        self.close(socket, true);
                    }
                }
                sans_io::Event::Room(call, result) => self.room_replied(client, call, result.ok()),
                sans_io::Event::Acquired(call, Ok(grant)) => self.granted(client, call, grant),
                sans_io::Event::Acquired(call, Err(error)) => self.failed(client, call, &error),
                _ => {}
            }
        }
        let (now_us, state) = (self.now_us(), &mut self.clients[client]);
        if let Some(timeout) = state.core.next_timeout() {
            let at_us = state.clock.when_us(now_us, timeout.as_millis() as u64 + 1);
            if state.timer_us.is_none_or(|timer_us| at_us < timer_us) {
                state.timer_us = Some(at_us);
                self.events.at(at_us, Event::Client(client, Timer::Core));
            }
        }
    }

    /// Sends each frame as its own packet, so that the checkers can tell when a request arrives.
    fn transmit(&mut self, client: usize, link: usize) {
        let (now_us, state, mut output) = (self.now_us(), &mut self.clients[client], Vec::new());
        while state.core.wants_transmit(link) {
            state.core.transmit(state.now(now_us), link, &mut output);
        }
        while let Some(socket) = self.clients[client].sockets[link]
            && let Some((request, bytes)) = Request::parse(client, &output)
        {
            if let Some(request) = request {
                self.trace(|| format!("client {client} on socket {socket}: {request}"));
                self.checkers.sent(request);
            }
            self.send(socket, Packet::Data(output.drain(..bytes).collect()));
        }
    }
}
