use ticketing_loadgen::engine::{Failure, Grant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::*;

const STEP: Duration = Duration::from_millis(1);
const LENGTH: Length = Length {
    ramp_up: Duration::from_millis(20),
    window: Duration::from_millis(600),
};

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    TwoHolders,
    Refuses,
    Reorders,
    LosesLocks,
    Starves,
}

/// Fair in-process locks, one semaphore per key.
struct Semaphores {
    keys: Vec<Arc<Semaphore>>,
    bug: Option<Bug>,
    acquires: AtomicU64,
    held: Arc<AtomicU64>,
}

impl LockClient for Semaphores {
    type Lock = OwnedSemaphorePermit;

    async fn acquire(&self, keys: &[u32], _: &Params) -> Result<Grant<Self::Lock>, Failure> {
        let semaphore = Arc::clone(&self.keys[keys[0] as usize]);
        match (self.bug, self.acquires.fetch_add(1, Relaxed)) {
            (Some(Bug::TwoHolders), 0) => semaphore.add_permits(1),
            (Some(Bug::Refuses), 0) => semaphore.close(),
            (Some(Bug::Reorders), 300) => sleep(5 * STEP).await,
            (Some(Bug::Starves), 0) => sleep(2 * LENGTH.window).await,
            _ => {}
        }
        let permit = semaphore.acquire_owned().await?;
        self.held.fetch_add(1, Relaxed);
        Ok(Grant::unfenced(permit))
    }

    async fn release(&self, _permit: Self::Lock) -> Result<bool, Failure> {
        sleep(STEP).await;
        self.held.fetch_sub(1, Relaxed);
        Ok(self.bug != Some(Bug::LosesLocks))
    }
}

async fn run(workload: Workload, bug: Option<Bug>) -> Result<Measured> {
    let held = Arc::<AtomicU64>::default();
    let client = Semaphores {
        keys: (0..64).map(|_| Semaphore::new(1).into()).collect(),
        bug,
        acquires: 0.into(),
        held: Arc::clone(&held),
    };
    let workload = Workload {
        is_fifo: true,
        ..workload
    };
    let measured = workload
        .run(vec![client], Pace::default(), LENGTH, &[])
        .await?;
    assert_eq!(held.load(Relaxed), 0, "the run left keys held");
    Ok(measured)
}

#[tokio::test(start_paused = true)]
async fn fair_locks_run_in_order() {
    for workload in [
        Workload::contended(1),
        Workload::uncontended(),
        Workload::hot_key(),
    ] {
        assert_eq!(run(workload, None).await.unwrap().errors, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn longest_wait_includes_a_task_that_is_still_waiting() {
    let measured = run(Workload::uncontended(), Some(Bug::Starves)).await;
    let wait = measured.unwrap().longest_wait;
    assert!(wait.is_unserved && wait.ns > 0, "{wait:?}");
}

#[tokio::test(start_paused = true)]
async fn violations_and_errors_abort_the_run() {
    for (bug, expected) in [
        (Bug::TwoHolders, "overlap: key 0"),
        (Bug::Reorders, "wrong order"),
        (Bug::LosesLocks, "the lock on key 0 was lost"),
        (Bug::Refuses, "acquire of key 0 failed"),
    ] {
        let error = run(Workload::hot_key(), Some(bug)).await.unwrap_err();
        assert!(error.to_string().starts_with(expected), "{error}");
        assert_eq!(error.is::<Violation>(), bug != Bug::Refuses, "{error}");
    }
}

#[test]
fn schedule_is_even_and_seeded() {
    let schedule = |seed| Workload::contended(seed).schedule();
    for key in 0..32 {
        assert_eq!(
            schedule(1).iter().filter(|&&it| it == key).count(),
            SCHEDULE_PER_KEY
        );
    }
    assert_eq!(schedule(1), schedule(1));
    assert_ne!(schedule(1), schedule(2));
}
