//! etcd's Lock API, which blocks on the server until the lock is free.

use etcd_client::{Client, LockOptions};
use ticketing_bench::Result;
use ticketing_loadgen::engine::{Failure, Grant, LockClient, Params};
use tokio::time::sleep;

use super::LEASE;

/// One task's client. Each task needs its own lease, which etcd treats as the lock's owner.
pub struct Etcd {
    client: Client,
    lease: i64,
}

impl Etcd {
    /// Spreads the tasks over `connections`, each of which balances over all nodes.
    pub async fn connect(addrs: &[String], connections: usize, tasks: usize) -> Result<Vec<Self>> {
        let mut clients = Vec::new();
        for _ in 0..connections {
            clients.push(Client::connect(addrs, None).await?);
        }
        let mut all = Vec::new();
        for client in clients.iter().cycle().take(tasks) {
            let mut client = client.clone();
            let granted = client.lease_grant(LEASE.as_secs() as i64, None).await?;
            let lease = granted.id();
            tokio::spawn(keep_alive(client.clone(), lease));
            all.push(Self { client, lease });
        }
        Ok(all)
    }
}

/// Renews a lease at a third of its TTL, as etcd's own sessions do.
async fn keep_alive(mut client: Client, lease: i64) -> Result<(), etcd_client::Error> {
    sleep(LEASE / 3).await;
    let (mut keeper, mut replies) = client.lease_keep_alive(lease).await?;
    loop {
        keeper.keep_alive().await?;
        replies.message().await?;
        sleep(LEASE / 3).await;
    }
}

impl LockClient for Etcd {
    type Lock = Vec<u8>;

    async fn acquire(&self, keys: &[u32], params: &Params) -> Result<Grant<Self::Lock>, Failure> {
        let options = LockOptions::new().with_lease(self.lease);
        let reply = self
            .client
            .lock_client()
            .lock(params.key_name(keys[0]), Some(options))
            .await?;
        Ok(Grant::unfenced(reply.key().to_vec()))
    }

    async fn release(&self, held: Vec<u8>) -> Result<bool, Failure> {
        self.client.lock_client().unlock(held).await?;
        Ok(true)
    }
}
