//! The failover table: stall, failed calls and order when the leader fails under a long queue.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use ticketing_bench::Result;
use ticketing_bench::measure::LEASE;
use ticketing_loadgen::chaos::{self, Chaos};
use ticketing_loadgen::checker::{ExclusionChecker, QueueChecker, QueueSummary};
use ticketing_loadgen::clock::now_ns;
use ticketing_loadgen::engine::{Engine, LockClient, Observer, Op, Outcome, Params, Queued};
use tokio::time::{sleep, timeout};

use crate::clients::{etcd::Etcd, zookeeper::ZooKeeper};
use crate::launch::Service;
use crate::systems::System;

/// One holder and 256 waiters.
const TASKS: usize = 257;
/// A multiple of the node count, so that a third of the sessions are on the leader.
const CLIENTS: usize = 9;
const HOLD: Duration = Duration::from_millis(2);
const WARM_UP: Duration = Duration::from_secs(6);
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

/// The result of one fault.
#[derive(Serialize, Deserialize)]
pub struct Failover {
    pub round: u32,
    pub system: System,
    pub fault: Fault,
    pub queues: QueueSummary,
    /// Grants that violated mutual exclusion or token order.
    pub violations: u64,
}

pub async fn run(round: u32, system: System, fault: Fault, service: &Service) -> Result<Failover> {
    let (target, addrs) = (&service.target, &service.target.addresses);
    match system {
        System::Etcd => {
            let clients = Etcd::pinned(target, CLIENTS, TASKS).await?;
            measure(clients, round, system, fault, service).await
        }
        System::Zookeeper => {
            let clients = ZooKeeper::with_failover(target, CLIENTS, TASKS).await?;
            measure(clients, round, system, fault, service).await
        }
        _ => {
            let clients = target.connect(&[addrs.len(); CLIENTS]).await?;
            let result = measure(clients, round, system, fault, service).await?;
            match result.violations {
                0 => Ok(result),
                count => Err(format!("{count} safety violations").into()),
            }
        }
    }
}

async fn measure(
    clients: Vec<impl LockClient>,
    round: u32,
    system: System,
    fault: Fault,
    service: &Service,
) -> Result<Failover> {
    let params = Params {
        prefix: "failover".to_owned(),
        wait: WAIT,
        lease: LEASE,
        hold: HOLD,
        retry_delay: Duration::from_millis(100),
        ..Params::default()
    };
    let recorder = Recorder {
        queues: QueueChecker::new(WAIT),
        exclusion: ExclusionChecker::new(1),
        violations: 0.into(),
        fault_ns: u64::MAX.into(),
        latest_sent_ns: 0.into(),
    };
    let engine = Engine::new(clients, params, recorder);
    let recorder = &engine.observer;
    let mut running = engine.closed_loop(TASKS, |_, _| Some(vec![0]));
    sleep(WARM_UP + system.extra_warm_up()).await;
    let leader = service.leader().ok_or("no leader")?;
    // Finding the leader blocks this thread, so replace the waiters that it delayed.
    recorder.turnover().await;

    let mut chaos = Chaos::new(fault.into(), &service.pids, None)?;
    let fault_ns = chaos.inject(leader).await?;
    recorder.fault_ns.store(fault_ns, Relaxed);
    recorder.queues.measure_stalls_from(fault_ns);
    let drain = async {
        recorder.turnover().await;
        engine.stop();
        while running.join_next().await.is_some() {}
    };
    let _ = timeout(WAIT, drain).await;
    let unserved = running.len() as u64;
    running.shutdown().await;
    let mut queues = recorder.queues.summary();
    queues.failed_calls += unserved;
    Ok(Failover {
        round,
        system,
        fault,
        queues,
        violations: recorder.violations.load(Relaxed),
    })
}

struct Recorder {
    queues: QueueChecker,
    exclusion: ExclusionChecker,
    violations: AtomicU64,
    fault_ns: AtomicU64,
    /// The latest send time of any granted acquire.
    latest_sent_ns: AtomicU64,
}

impl Recorder {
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
            if self.exclusion.granted(&op.keys, op.token).is_err() {
                self.violations.fetch_add(1, Relaxed);
            }
        }
    }

    fn releasing(&self, op: &Op) {
        self.exclusion.releasing(&op.keys);
        self.queues.releasing(op);
    }

    fn finished(&self, op: &Op) {
        self.queues.finished(op);
    }
}
