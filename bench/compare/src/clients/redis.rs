//! The documented single-instance Redis lock: retry `SET key secret NX PX ms` after a random delay,
//! and release with a compare-and-delete script.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, Script};
use ticketing_bench::Result;
use ticketing_loadgen::engine::{Failure, Grant, LockClient, Params};
use tokio::time::sleep;

use super::{CONNECT_TIMEOUT, LEASE};

/// About one hold time, so that a free lock is noticed soon.
pub const FAST_RETRY_US: Range<u64> = 1_000..5_000;
/// redis-py's default of 100 ms, with jitter. The polls then take little CPU time from the holder.
pub const SLOW_RETRY_US: Range<u64> = 50_000..150_000;

const RELEASE: &str = "if redis.call('get', KEYS[1]) == ARGV[1] then \
                       return redis.call('del', KEYS[1]) else return 0 end";

/// One task's client. Several tasks share each connection.
pub struct Redis {
    connection: MultiplexedConnection,
    release: Arc<Script>,
    retry_us: Range<u64>,
}

impl Redis {
    /// Opens `connections` connections and returns one client per task, spread evenly over them.
    pub async fn connect(
        addr: &str,
        connections: usize,
        tasks: usize,
        retry_us: Range<u64>,
    ) -> Result<Vec<Self>> {
        let client = Client::open(format!("redis://{addr}"))?;
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(CONNECT_TIMEOUT))
            .set_response_timeout(Some(LEASE));
        let mut opened = Vec::new();
        for _ in 0..connections {
            let connection = client.get_multiplexed_async_connection_with_config(&config);
            opened.push(connection.await?);
        }
        let release = Arc::new(Script::new(RELEASE));
        let all = opened.iter().cycle().take(tasks).map(|connection| Self {
            connection: connection.clone(),
            release: Arc::clone(&release),
            retry_us: retry_us.clone(),
        });
        Ok(all.collect())
    }
}

impl LockClient for Redis {
    type Lock = (String, u64, MultiplexedConnection);

    async fn acquire(&self, keys: &[u32], params: &Params) -> Result<Grant<Self::Lock>, Failure> {
        let (name, mut connection) = (params.key_name(keys[0]), self.connection.clone());
        let secret = fastrand::u64(..);
        let mut set = redis::cmd("SET");
        set.arg(&name).arg(secret).arg("NX");
        set.arg("PX").arg(LEASE.as_millis() as u64);
        loop {
            let reply: Option<String> = set.query_async(&mut connection).await?;
            if reply.is_some() {
                return Ok(Grant::unfenced((name, secret, connection)));
            }
            sleep(Duration::from_micros(fastrand::u64(self.retry_us.clone()))).await;
        }
    }

    async fn release(&self, (key, secret, mut connection): Self::Lock) -> Result<bool, Failure> {
        let mut release = self.release.key(key);
        let deleted: u64 = release.arg(secret).invoke_async(&mut connection).await?;
        Ok(deleted == 1)
    }
}
