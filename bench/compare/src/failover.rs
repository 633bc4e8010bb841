//! The failover table: stall, failed calls and order when the leader fails under a long queue.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use ticketing_bench::Result;
use ticketing_bench::measure::{LEASE, RAMP_UP, Violation};
use ticketing_loadgen::chaos::{self, Chaos};
use ticketing_loadgen::checker::{ExclusionChecker, QueueChecker, QueueSummary};
use ticketing_loadgen::clock::now_ns;
use ticketing_loadgen::engine::{
    Engine, LockClient, Observer, Op, Outcome, Params, Queued, Release,
};
use tokio::sync::SetOnce;
use tokio::time::sleep;

use crate::clients::{self, Job};
use crate::launch::Service;

/// One holder and 256 waiters.
const TASKS: usize = 257;
const CLIENTS: usize = 9;
const HOLD: Duration = Duration::from_millis(2);
const WAIT: Duration = Duration::from_secs(120);
/// etcd does not confirm that a request is queued, so for every system a waiter counts as queued
/// this long after it was sent.
const QUEUED_AFTER_NS: u64 = 100_000_000;

/// A leader fault that applies to every system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// SIGKILL.
    Kill,
    /// SIGSTOP.
    Freeze,
}

impl From<Fault> for chaos::Fault {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Kill => Self::Kill,
            Fault::Freeze => Self::Freeze,
        }
    }
}

/// Injects `fault` under load, and finally brings the old leader back.
pub async fn run(service: &Service, fault: Fault) -> Result<QueueSummary> {
    let job = Failover { service, fault };
    let (summary, node) = clients::run(service.spec.server, service, Some(CLIENTS), job).await?;
    service.kill_and_restart((fault == Fault::Kill).then_some(node).as_slice())?;
    Ok(summary)
}

struct Failover<'a> {
    service: &'a Service,
    fault: Fault,
}

impl Job for Failover<'_> {
    /// The result, and the old leader.
    type Output = (QueueSummary, usize);

    const FAILS_OVER: bool = true;

    fn tasks(&self) -> usize {
        TASKS
    }

    async fn run(self, clients: Vec<impl LockClient>) -> Result<Self::Output> {
        let params = Params {
            prefix: "failover".to_owned(),
            wait: WAIT,
            lease: LEASE,
            hold: HOLD,
            retry_delay: Duration::from_millis(100),
            ..Params::default()
        };
        let recorder = Recorder::new(self.service.spec.server.is_ticketing());
        let engine = Engine::new(clients, params, recorder);
        let recorder = &engine.observer;
        let running = engine.closed_loop(TASKS, |_, _| Some(vec![0]));
        let measure = async {
            sleep(RAMP_UP).await;
            let leader = self.service.leader()?;
            // Finding the leader blocks this thread, so replace the waiters that it delayed.
            recorder.turnover().await;

            let mut chaos = Chaos::new(self.fault.into(), &self.service.pids(), None)?;
            if self.fault == Fault::Kill {
                self.service.expect_exit(leader)?;
            }
            let fault_ns = chaos.inject(leader).await?;
            recorder.fault_ns.store(fault_ns, Relaxed);
            recorder.queues.measure_stalls_from(fault_ns);
            recorder.turnover().await;
            engine.stop();
            running.join_all().await;
            Ok((recorder.queues.summary(), leader))
        };
        tokio::select! {
            biased;
            violation = recorder.violation.wait() => Err(violation.clone().into()),
            result = measure => result,
        }
    }
}

struct Recorder {
    queues: QueueChecker,
    exclusion: ExclusionChecker,
    /// Whether an overtaken waiter is a violation, or is only counted.
    is_fifo: bool,
    violation: SetOnce<Violation>,
    fault_ns: AtomicU64,
    /// The latest send time of any granted acquire.
    latest_sent_ns: AtomicU64,
}

impl Recorder {
    fn new(is_fifo: bool) -> Self {
        Self {
            queues: QueueChecker::new(WAIT),
            exclusion: ExclusionChecker::new(1),
            is_fifo,
            violation: SetOnce::new(),
            fault_ns: u64::MAX.into(),
            latest_sent_ns: 0.into(),
        }
    }

    /// Keeps the first violation.
    fn violated(&self, message: impl ToString) {
        let _ = self.violation.set(Violation(message.to_string()));
    }

    /// Waits until an acquire that is sent after this call is granted.
    async fn turnover(&self) {
        let since_ns = now_ns();
        while self.latest_sent_ns.load(Relaxed) < since_ns {
            sleep(Duration::from_millis(10)).await;
        }
    }
}

impl Observer for Recorder {
    type Pending = u32;

    fn requested(&self, op: &Op) -> u32 {
        self.queues.requested(op)
    }

    fn canceled(&self, key: u32) {
        self.queues.canceled(key);
    }

    fn replied(&self, key: u32, op: &Op) {
        // Check the order of the waiters that were queued at the fault. Late resumes are no excuse.
        let first_ns = op.sent_ns + QUEUED_AFTER_NS;
        let spans_fault = (first_ns..op.replied_ns).contains(&self.fault_ns.load(Relaxed));
        let queued = spans_fault.then_some(Queued {
            first_ns,
            last_attempt_ns: Some(first_ns),
        });
        self.queues.replied(
            key,
            &Op {
                queued,
                ..op.clone()
            },
        );
        if op.outcome == Outcome::Granted {
            self.latest_sent_ns.fetch_max(op.sent_ns, Relaxed);
            if let Err(violation) = self.exclusion.granted(&op.keys, op.token) {
                self.violated(violation);
            }
        }
        if self.is_fifo && self.queues.summary().overtaken > 0 {
            self.violated("wrong order: a waiter was overtaken in the failover");
        }
    }

    fn releasing(&self, op: &Op) {
        self.exclusion.releasing(&op.keys);
        self.queues.releasing(op);
    }

    fn finished(&self, op: &Op) {
        self.queues.finished(op);
        if op.release == Release::NotCurrent {
            self.violated("the lock was lost before its release");
        }
    }
}

#[test]
fn two_holders_and_a_wrong_order_are_violations() {
    const SECOND_NS: u64 = 1_000_000_000;
    // Two acquires wait through a fault, and are granted in the order of `sent_s`.
    let violation = |sent_s: [u64; 2], releases: bool| {
        let recorder = Recorder::new(true);
        recorder.fault_ns.store(3 * SECOND_NS, Relaxed);
        let ops = [0, 1].map(|turn| Op {
            keys: vec![0],
            sent_ns: sent_s[turn] * SECOND_NS,
            replied_ns: (4 + turn as u64) * SECOND_NS,
            valid_until_ns: u64::MAX,
            outcome: Outcome::Granted,
            ..Op::default()
        });
        for (pending, op) in ops.map(|op| (recorder.requested(&op), op)) {
            recorder.replied(pending, &op);
            if releases {
                recorder.releasing(&op);
            }
        }
        recorder.violation.into_inner().map(|it| it.0)
    };
    assert_eq!(violation([1, 2], true), None);
    assert!(violation([2, 1], true).unwrap().starts_with("wrong order"));
    assert!(violation([1, 2], false).unwrap().starts_with("overlap"));
}
