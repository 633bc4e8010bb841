//! The crash table: whether a held lock is still held after all servers are killed and restarted.

use std::any::Any;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use ticketing_bench::Result;
use ticketing_bench::measure::{LEASE, Violation};
use ticketing_loadgen::engine::{LockClient, Params};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::clients::{self, Job};
use crate::launch::Service;

/// The first client holds this many locks, and has released as many others.
pub const LOCKS: u32 = 20;
/// How long the second client still waits for the held locks once it has all the released ones.
const PATIENCE: Duration = Duration::from_secs(2);

/// Returns how many held locks a second client acquires after the restart.
pub async fn run(service: &Service) -> Result<usize> {
    // The control has its own keys, because its abandoned waiters may stay queued.
    if let taken @ 1.. = trial(service, 0, &[]).await? {
        let message = format!("a second client took {taken} held locks without a crash");
        return Err(Violation(message).into());
    }
    let nodes = Vec::from_iter(0..service.pids().len());
    let taken = trial(service, 2 * LOCKS, &nodes).await?;
    if taken > 0 && service.spec.server.is_ticketing() {
        return Err(Violation(format!("{taken} locks were lost in the crash")).into());
    }
    Ok(taken)
}

/// Returns how many held locks a second client takes after a crash of `nodes`.
async fn trial(service: &Service, first_key: u32, nodes: &[usize]) -> Result<usize> {
    let keys = Keys {
        released: first_key..first_key + LOCKS,
        held: first_key + LOCKS..first_key + 2 * LOCKS,
    };
    let start = Instant::now();
    let _holder = clients::run(service.spec.server, service, None, Hold(keys.clone())).await?;
    service.kill_and_restart(nodes)?;
    let taken = clients::run(service.spec.server, service, None, Take(keys)).await?;
    match start.elapsed() < LEASE {
        true => Ok(taken),
        false => Err("the leases ended before the check did; use a quieter machine".into()),
    }
}

#[derive(Clone)]
struct Keys {
    released: Range<u32>,
    held: Range<u32>,
}

/// The first client.
struct Hold(Keys);

impl Job for Hold {
    /// The locks and their clients. Dropping them may release the locks.
    type Output = Box<dyn Any>;

    fn tasks(&self) -> usize {
        1
    }

    async fn run(self, clients: Vec<impl LockClient>) -> Result<Self::Output> {
        let (client, mut locks) = (&clients[0], Vec::new());
        for key in self.0.released {
            let lock = acquire(client, key).await?;
            client.release(lock).await.map_err(|it| it.message)?;
        }
        for key in self.0.held {
            locks.push(acquire(client, key).await?);
        }
        Ok(Box::new((locks, clients)))
    }
}

/// The second client.
struct Take(Keys);

impl Job for Take {
    type Output = usize;

    fn tasks(&self) -> usize {
        2 * LOCKS as usize
    }

    async fn run(self, clients: Vec<impl LockClient>) -> Result<usize> {
        let clients = Arc::new(clients);
        let [mut held, released] = [self.0.held, self.0.released].map(|keys| {
            JoinSet::from_iter(keys.map(|key| {
                let (clients, index) = (Arc::clone(&clients), key as usize % clients.len());
                async move { acquire(&clients[index], key).await }
            }))
        });
        // A service that grants nothing must not pass for one that kept its locks.
        let released = timeout(LEASE, released.join_all()).await;
        for result in released.map_err(|_| "a second client cannot take the released locks")? {
            result?;
        }
        sleep(PATIENCE).await;
        let mut taken = 0;
        while let Some(result) = held.try_join_next() {
            result??;
            taken += 1;
        }
        Ok(taken)
    }
}

async fn acquire<C: LockClient>(client: &C, key: u32) -> Result<C::Lock, String> {
    let params = Params {
        prefix: "crash".to_owned(),
        wait: LEASE,
        lease: LEASE,
        ..Params::default()
    };
    match client.acquire(&[key], &params).await {
        Ok(grant) => Ok(grant.lock),
        Err(failure) => Err(format!("acquire of key {key} failed: {}", failure.message)),
    }
}
