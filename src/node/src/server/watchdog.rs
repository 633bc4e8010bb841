//! A thread that wakes the executors periodically and detects those that make no progress.
//!
//! glommio can park a shard's executor that has runnable tasks if its preemption timer fires at the wrong
//! moment (`docs/adr/0015-glommio.md`). The periodic wake-up bounds that delay. Any other stall,
//! such as a blocked system call, is logged and fails the health probes.

use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

use ticketing_core::channels::Doorbell;
use ticketing_core::fatal::Fatal;
use ticketing_core::metrics::counters::{ReplicaCounters, ShardCounters, StallCounters};
use ticketing_core::metrics::health::Problem;

use super::exit::exit;
use super::refusals::RefusalReporter;
use crate::admin::NodeView;
use crate::runtime::logging::LossReporter;

/// How often the watchdog wakes each executor and checks its progress.
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(250);
/// Consecutive checks without progress after which an executor counts as stalled: two seconds.
const WATCHDOG_STALL_CHECKS: u32 = 8;
/// How often lost log lines are reported, in watchdog intervals (five seconds in total).
const LOG_LOSS_REPORT_CHECKS: u32 = 20;

/// Something that counts the turns of an executor's main loop.
pub trait Turns: Send + Sync {
    /// The number of main loop iterations so far.
    fn turns(&self) -> u64;
}

impl Turns for ShardCounters {
    fn turns(&self) -> u64 {
        self.turns.get()
    }
}

impl Turns for ReplicaCounters {
    fn turns(&self) -> u64 {
        self.turns.get()
    }
}

/// An event loop holds this until it ends. During a shutdown, one loop may end long before the others.
pub struct Running;

/// The watchdog's state for detecting a stall in one shard's main loop or in the replica.
pub struct ExecutorProbe {
    name: String,
    executor: Waker,
    doorbell: Arc<Doorbell>,
    turns: Arc<dyn Turns>,
    running: Weak<Running>,
    turns_seen: u64,
    // Consecutive checks without progress. Counting checks instead of time keeps a suspended and
    // resumed process from looking stalled.
    missed_checks: u32,
}

impl ExecutorProbe {
    /// Creates a stall detector for one event loop. `doorbell` wakes the loop. If that is a
    /// glommio task, `executor` wakes the thread that runs it.
    pub fn new(
        name: &str,
        executor: &Waker,
        doorbell: Arc<Doorbell>,
        turns: Arc<dyn Turns>,
        running: Weak<Running>,
    ) -> Self {
        Self {
            name: name.to_owned(),
            executor: executor.clone(),
            doorbell,
            turns_seen: turns.turns(),
            turns,
            running,
            missed_checks: 0,
        }
    }

    fn check(&mut self, stalls: &StallCounters) {
        let turns = self.turns.turns();
        if turns != self.turns_seen {
            if self.is_stalled() {
                stalls.current.set(stalls.current.get() - 1);
                tracing::warn!(executor = self.name, "executor recovered");
            }
            self.turns_seen = turns;
            self.missed_checks = 0;
        } else if self.running.strong_count() == 0 {
            return;
        } else if self.is_stalled() {
            // Stop waking a stalled executor: each pending wake-up holds a task reference, and
            // glommio's 16-bit reference count would overflow.
            return;
        } else {
            self.missed_checks += 1;
            if self.is_stalled() {
                stalls.current.add(1);
                stalls.total.add(1);
                tracing::error!(
                    executor = self.name,
                    "executor stalled; failing health probes"
                );
            }
        }
        self.doorbell.ring();
        // `ring` skips the wake-up if an earlier one is still pending, so wake the executor too.
        self.executor.wake_by_ref();
    }

    fn is_stalled(&self) -> bool {
        self.missed_checks >= WATCHDOG_STALL_CHECKS
    }
}

/// Times the appends that the consensus thread makes itself under memory durability. A blocked replica cannot
/// report them.
#[derive(Default)]
struct BlockedCall {
    number: Option<u64>,
    waited: Duration,
}

impl BlockedCall {
    fn check(&mut self, counters: &ReplicaCounters, timeout: Duration) {
        let number = counters.executor_calls.current();
        if std::mem::replace(&mut self.number, number) != number || number.is_none() {
            self.waited = Duration::ZERO;
            return;
        }
        self.waited += WATCHDOG_INTERVAL;
        if (timeout..timeout + WATCHDOG_INTERVAL).contains(&self.waited) {
            let waited_ms = self.waited.as_millis();
            tracing::warn!(
                "a file operation on the consensus thread has made no progress for {waited_ms} ms"
            );
            // The replica's next turn clears the problem.
            counters.health.set(Problem::DiskHung, true);
        }
    }
}

/// Starts a thread that checks each executor for stalls and reports refusals and dropped log
/// lines.
pub fn start(mut probes: Vec<ExecutorProbe>, view: Arc<NodeView>, disk_timeout_ms: u64) {
    std::thread::Builder::new()
        .name("watchdog".into())
        .spawn(move || {
            let mut lost_lines = LossReporter::default();
            let mut call = BlockedCall::default();
            let mut refusals = RefusalReporter::new(view.shards.clone());
            loop {
                for _ in 0..LOG_LOSS_REPORT_CHECKS {
                    std::thread::sleep(WATCHDOG_INTERVAL);
                    probes
                        .iter_mut()
                        .for_each(|probe| probe.check(&view.stalls));
                    view.health()
                        .set(Problem::ExecutorStalled, view.stalls.current.get() > 0);
                    call.check(&view.consensus, Duration::from_millis(disk_timeout_ms));
                    refusals.check();
                }
                lost_lines.report();
            }
        })
        .unwrap_or_else(|error| exit(Fatal::Executor, error));
}

#[cfg(test)]
mod tests {
    use std::task::Wake;

    use ticketing_core::metrics::counters::Counter;

    use super::*;

    #[derive(Default)]
    struct Wakes(Counter);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.add(1);
        }
    }

    fn probe(waker: &Waker, shard: &Arc<ShardCounters>, running: &Arc<Running>) -> ExecutorProbe {
        let (turns, running) = (Arc::clone(shard), Arc::downgrade(running));
        ExecutorProbe::new("shard-0", waker, Doorbell::new(), turns, running)
    }

    #[test]
    fn a_loop_that_has_ended_is_not_stalled() {
        let running = Arc::new(Running);
        let mut probe = probe(Waker::noop(), &Arc::default(), &running);
        let stalls = StallCounters::default();
        drop(running);
        (0..2 * WATCHDOG_STALL_CHECKS).for_each(|_| probe.check(&stalls));
        assert_eq!(stalls.total.get(), 0);
    }

    #[test]
    fn a_stall_is_counted_once_and_causes_a_bounded_number_of_wake_ups() {
        let shard = Arc::new(ShardCounters::default());
        let wakes = Arc::new(Wakes::default());
        let waker = Waker::from(Arc::clone(&wakes));
        let running = Arc::new(Running);
        let mut probe = probe(&waker, &shard, &running);
        let stalls = StallCounters::default();
        let mut check = |times| {
            (0..times).for_each(|_| probe.check(&stalls));
            (stalls.current.get(), stalls.total.get())
        };
        assert_eq!(check(WATCHDOG_STALL_CHECKS - 1), (0, 0));
        assert_eq!(check(1), (1, 1));
        assert_eq!(check(100), (1, 1));
        assert_eq!(wakes.0.get(), u64::from(WATCHDOG_STALL_CHECKS));
        shard.turns.add(1);
        assert_eq!(check(1), (0, 1));
        assert_eq!(check(WATCHDOG_STALL_CHECKS), (1, 2));
    }
}
