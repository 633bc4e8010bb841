use ticketing_loadgen::engine::{Failure, Grant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::*;

/// Fair in-process locks, one semaphore per key.
struct Semaphores(Vec<Arc<Semaphore>>);

impl LockClient for Semaphores {
    type Lock = OwnedSemaphorePermit;

    async fn acquire(&self, keys: &[u32], _: &Params) -> Result<Grant<Self::Lock>, Failure> {
        let semaphore = Arc::clone(&self.0[keys[0] as usize]);
        Ok(Grant::unfenced(semaphore.acquire_owned().await?))
    }

    async fn release(&self, permit: Self::Lock) -> Result<bool, Failure> {
        drop(permit);
        tokio::task::yield_now().await;
        Ok(true)
    }
}

async fn run(workload: Workload, permits: usize) -> Result<Measured> {
    let client = Semaphores((0..64).map(|_| Semaphore::new(permits).into()).collect());
    if permits == 0 {
        client.0.iter().for_each(|semaphore| semaphore.close());
    }
    run_on(client, workload).await
}

async fn run_on(client: Semaphores, workload: Workload) -> Result<Measured> {
    let length = Length {
        warm_up: Duration::from_millis(20),
        window: Duration::from_secs(60),
        pairs_max: 500,
    };
    workload
        .run(vec![client], Pace::default(), length, &[])
        .await
}

#[tokio::test]
async fn fair_locks_run_in_order_until_pair_limit() {
    for workload in [
        Workload::contended(1),
        Workload::uncontended(),
        Workload::hot_key(),
    ] {
        let measured = run(workload, 1).await.unwrap();
        assert!((500..650).contains(&measured.pairs), "{measured:?}");
        assert_eq!((measured.overtaken, measured.errors), (0, 0));
    }
}

#[tokio::test]
async fn longest_wait_includes_a_task_that_is_never_served() {
    let client = Semaphores(
        (0..64)
            .map(|key| Semaphore::new(key.min(1)).into())
            .collect(),
    );
    let wait = run_on(client, Workload::uncontended())
        .await
        .unwrap()
        .longest_wait;
    assert!(wait.is_unserved && wait.ns > 0, "{wait:?}");
}

#[tokio::test]
async fn overlaps_and_errors_abort_the_run() {
    for (permits, expected) in [(2, "overlap: key 0"), (0, "acquire of key 0 failed")] {
        let error = run(Workload::hot_key(), permits).await.unwrap_err();
        assert!(error.to_string().starts_with(expected), "{error}");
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
