//! Callers that retry a named acquire through gateways, which the extended clients play
//! (docs/adr/0026-acquire-ids.md). A proxy between them delays and duplicates requests.

use ticketing_client::sans_io::{ClientId, Keys, Recovery};
use ticketing_client::{AcquireOptions, NamedAttempt};

use super::client_driver::Timer;
use super::sim::{Event, Sim};
use crate::clients::Task;
use crate::plan::MS;

/// Requests per caller.
const ATTEMPTS_MAX: u32 = 6;
/// Requests per caller that never gets a response, and so outlasts several short leases.
const DEAF_ATTEMPTS_MAX: u32 = 24;

#[derive(Debug)]
pub struct Caller {
    task: Task,
    target: Keys,
    options: AcquireOptions,
    latest: NamedAttempt,
    has_grant: bool,
    /// Whether all its grants are lost on the way back.
    is_deaf: bool,
}

/// A caller's request on its way to a gateway.
#[derive(Clone, Copy, Debug)]
pub struct Forwarded {
    caller: usize,
    attempt: NamedAttempt,
    cancels: bool,
}

impl Caller {
    /// Whether the caller uses a grant that its request `number` got. A later request gave it up.
    pub fn accepts(&mut self, number: u32) -> bool {
        !self.is_deaf
            && number == self.latest.number
            && !std::mem::replace(&mut self.has_grant, true)
    }
}

impl Sim {
    pub(super) fn add_caller(&mut self, task: Task, target: Keys, options: AcquireOptions) {
        let caller = self.callers.len();
        let latest = NamedAttempt {
            name: ClientId((caller as u128).to_be_bytes()),
            number: 0,
        };
        self.callers.push(Caller {
            task,
            target,
            options,
            latest,
            has_grant: false,
            is_deaf: self.rng.chance(100),
        });
        self.next_attempt(caller);
    }

    /// Sends the caller's next request, whatever became of its last one.
    pub(super) fn next_attempt(&mut self, caller: usize) {
        let (state, rng) = (&mut self.callers[caller], &mut self.rng);
        let (attempts_max, interval_ms_max) = match state.is_deaf {
            true => (DEAF_ATTEMPTS_MAX, 400),
            false => (ATTEMPTS_MAX, 1_500),
        };
        if state.has_grant || state.latest.number == attempts_max {
            return;
        }
        state.latest.number += 1;
        let request = Forwarded {
            caller,
            attempt: state.latest,
            cancels: state.latest.number > 1 && !state.is_deaf && rng.chance(200),
        };
        let is_gateway = |it: &usize| self.clients[*it].recovery != Recovery::PlainV3;
        let gateways = Vec::from_iter((0..self.clients.len()).filter(is_gateway));
        for _ in 0..*rng.pick(&[1, 1, 2, 3]) {
            let delay_max_us = *rng.pick(&[MS, MS, 50 * MS, 2_000 * MS]);
            let event = Event::Client(*rng.pick(&gateways), Timer::Forward(request));
            self.events.after(rng.below(delay_max_us), event);
        }
        let event = Event::Client(gateways[0], Timer::NextAttempt(caller));
        self.events.after(rng.range(1, interval_ms_max) * MS, event);
    }

    pub(super) fn forward(&mut self, gateway: usize, request: Forwarded) {
        let (caller, attempt) = (&self.callers[request.caller], request.attempt);
        let target = caller.target.clone();
        if request.cancels {
            let now = self.clients[gateway].now(self.now_us());
            let call = self.clients[gateway]
                .core
                .cancel_named(now, target, attempt);
            call.expect("few releases are pending");
        } else {
            let task = Task {
                caller: Some((request.caller, attempt.number)),
                ..caller.task.clone()
            };
            self.start_task(gateway, task, target, caller.options.named(attempt));
        }
    }
}
