//! etcd's Lock API, which blocks on the server until the lock is free.
//!
//! Lock and Unlock are idempotent for one lease, so a failed request is retried. As etcd's client
//! design advises, keepalive pings detect a silent node, and the client then uses another.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use etcd_client::{Certificate, Client, ConnectOptions, Error, LockOptions, TlsOptions};
use ticketing_bench::Result;
use ticketing_loadgen::connect::Target;
use ticketing_loadgen::engine::{Failure, Grant, LockClient, Params};
use tokio::time::{sleep, timeout};

use super::{LEASE, RETRY_DELAY};

/// The shortest interval that the server accepts by default.
const PING_INTERVAL: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// etcd drops a proposal that it forwarded to a dead leader, and reports that only after 7 s.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// One task's client. Each task needs its own lease, which etcd treats as the lock's owner.
pub struct Etcd {
    endpoints: Arc<Endpoints>,
    lease: i64,
}

struct Endpoints {
    clients: Vec<Client>,
    current: AtomicUsize,
}

impl Etcd {
    /// Spreads the tasks over `connections`, each of which balances over all nodes.
    pub async fn connect(target: &Target, connections: usize, tasks: usize) -> Result<Vec<Self>> {
        Self::open(target, target.addresses.len(), connections, tasks).await
    }

    /// Spreads the tasks over `connections`, each of which uses one node until it fails. Unlike
    /// the Go client's balancer, this library's would keep sending requests to a frozen node.
    pub async fn pinned(target: &Target, connections: usize, tasks: usize) -> Result<Vec<Self>> {
        Self::open(target, 1, connections, tasks).await
    }

    async fn open(
        target: &Target,
        nodes_per_client: usize,
        connections: usize,
        tasks: usize,
    ) -> Result<Vec<Self>> {
        let mut options = ConnectOptions::new()
            .with_keep_alive(PING_INTERVAL, PING_TIMEOUT)
            .with_keep_alive_while_idle(false);
        if let Some(path) = &target.tls_ca {
            let ca = Certificate::from_pem(std::fs::read(path)?);
            options = options.with_tls(TlsOptions::new().ca_certificate(ca));
        }
        let mut shared = Vec::new();
        for connection in 0..connections {
            let mut clients = Vec::new();
            for addrs in target.addresses.chunks(nodes_per_client) {
                clients.push(Client::connect(addrs, Some(options.clone())).await?);
            }
            shared.push(Arc::new(Endpoints {
                clients,
                current: connection.into(),
            }));
        }
        let mut all = Vec::new();
        for endpoints in shared.into_iter().cycle().take(tasks) {
            let mut client = endpoints.clients[0].lease_client();
            let lease = client.grant(LEASE.as_secs() as i64, None).await?.id();
            tokio::spawn(Arc::clone(&endpoints).keep_alive(lease));
            all.push(Self { endpoints, lease });
        }
        Ok(all)
    }
}

impl Endpoints {
    /// Renews a lease at a third of its TTL, as etcd's own sessions do.
    async fn keep_alive(self: Arc<Self>, lease: i64) -> Result<(), Error> {
        loop {
            sleep(LEASE / 3).await;
            // Opening the stream renews the lease once.
            self.retry(|client| async move { client.lease_client().keep_alive(lease).await })
                .await?;
        }
    }

    /// Retries a request for one lease after its first failure.
    async fn retry<'a, T, F>(&'a self, request: impl Fn(&'a Client) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut first_failure = None;
        loop {
            let current = self.current.load(Relaxed);
            match request(&self.clients[current % self.clients.len()]).await {
                Err(error) if first_failure.get_or_insert_with(Instant::now).elapsed() < LEASE => {
                    // An error from the server itself shows that the node is alive.
                    if !error.to_string().contains("etcdserver:") {
                        self.current.fetch_max(current + 1, Relaxed);
                    }
                    sleep(RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }
}

impl LockClient for Etcd {
    type Lock = Vec<u8>;

    async fn acquire(&self, keys: &[u32], params: &Params) -> Result<Grant<Self::Lock>, Failure> {
        let reply = self.endpoints.retry(|client| {
            let (mut client, name) = (client.lock_client(), params.key_name(keys[0]));
            let options = LockOptions::new().with_lease(self.lease);
            async move { client.lock(name, Some(options)).await }
        });
        Ok(Grant::unfenced(reply.await?.key().to_vec()))
    }

    async fn release(&self, held: Vec<u8>) -> Result<bool, Failure> {
        let reply = self.endpoints.retry(|client| {
            let (mut client, held) = (client.lock_client(), held.clone());
            async move {
                let reply = timeout(UNLOCK_TIMEOUT, client.unlock(held)).await;
                reply.map_err(io::Error::from)?
            }
        });
        reply.await?;
        Ok(true)
    }
}
