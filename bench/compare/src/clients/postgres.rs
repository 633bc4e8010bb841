//! PostgreSQL's session-level advisory locks, which block on the server until the lock is free.

use std::net::SocketAddr;

use ticketing_bench::Result;
use ticketing_loadgen::engine::{Failure, Grant, LockClient, Params};
use tokio_postgres::{Client, Config, NoTls, Statement};

use super::CONNECT_TIMEOUT;

/// One task's session. Tasks cannot share one: it owns its locks, and a wait blocks it.
pub struct Postgres {
    client: Client,
    lock: Statement,
    unlock: Statement,
}

impl Postgres {
    pub async fn connect(addr: SocketAddr, tasks: usize) -> Result<Vec<Self>> {
        let mut config = Config::new();
        config.hostaddr(addr.ip()).port(addr.port());
        config.user("postgres").connect_timeout(CONNECT_TIMEOUT);
        let mut all = Vec::new();
        for _ in 0..tasks {
            let (client, connection) = config.connect(NoTls).await?;
            tokio::spawn(connection);
            all.push(Self {
                lock: client.prepare("SELECT pg_advisory_lock($1)").await?,
                unlock: client.prepare("SELECT pg_advisory_unlock($1)").await?,
                client,
            });
        }
        Ok(all)
    }
}

impl LockClient for Postgres {
    type Lock = i64;

    async fn acquire(&self, keys: &[u32], _: &Params) -> Result<Grant<i64>, Failure> {
        let key = i64::from(keys[0]);
        self.client.execute(&self.lock, &[&key]).await?;
        Ok(Grant::unfenced(key))
    }

    async fn release(&self, key: i64) -> Result<bool, Failure> {
        let row = self.client.query_one(&self.unlock, &[&key]).await?;
        Ok(row.try_get(0)?)
    }
}
