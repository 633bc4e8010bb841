//! PostgreSQL advisory locks. Waiting blocks the session, so each task has its own connection.

use ticketing_bench::Result;
use ticketing_loadgen::engine::{Failure, Grant, LockClient, Params};
use tokio_postgres::{Client, Config, NoTls, Statement};

/// A task's session, with both statements prepared.
pub struct Postgres {
    client: Client,
    lock: Statement,
    unlock: Statement,
}

impl Postgres {
    /// Opens one session per task.
    pub async fn connect(config: &Config, tasks: usize) -> Result<Vec<Self>> {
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

    async fn acquire(&self, keys: &[u32], _: &Params) -> Result<Grant<Self::Lock>, Failure> {
        let key = i64::from(keys[0]);
        self.client.query_one(&self.lock, &[&key]).await?;
        Ok(Grant::unfenced(key))
    }

    async fn release(&self, held: i64) -> Result<bool, Failure> {
        let row = self.client.query_one(&self.unlock, &[&held]).await?;
        Ok(row.try_get(0)?)
    }
}
