//! ZooKeeper's documented lock recipe: each contender creates an ephemeral sequential znode under
//! the key. The lowest number holds the lock, and every waiter watches its predecessor.
//!
//! As the recipe advises, requests are retried after a connection loss, and a znode's name
//! identifies its creator, so that a create whose reply was lost can be found.

use rustix::net::sockopt::set_tcp_nodelay;
use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};
use ticketing_bench::Result;
use ticketing_loadgen::connect::Target;
use ticketing_loadgen::engine::{Failure, Grant, LockClient, Params};
use zookeeper_client::{Acls, Client, CreateMode, Error, TlsOptions};

use super::{LEASE, RETRY_DELAY};

/// One task's client. Several tasks share each session.
pub struct ZooKeeper {
    client: Client,
    /// The prefix of this task's znodes.
    name: String,
}

impl ZooKeeper {
    /// Spreads the tasks over `sessions`, and the sessions evenly over the nodes.
    pub async fn connect(target: &Target, sessions: usize, tasks: usize) -> Result<Vec<Self>> {
        Self::open(target, 1, sessions, tasks).await
    }

    /// Spreads the tasks over `sessions`, each of which uses a random node until it fails.
    pub async fn with_failover(
        target: &Target,
        sessions: usize,
        tasks: usize,
    ) -> Result<Vec<Self>> {
        Self::open(target, target.addresses.len(), sessions, tasks).await
    }

    async fn open(
        target: &Target,
        nodes_per_session: usize,
        sessions: usize,
        tasks: usize,
    ) -> Result<Vec<Self>> {
        let mut connector = Client::connector().with_session_timeout(LEASE);
        let mut addrs = target.addresses.clone();
        if let Some(path) = &target.tls_ca {
            let ca = std::fs::read_to_string(path)?;
            connector = connector.with_tls(TlsOptions::new().with_pem_ca(&ca)?);
            addrs
                .iter_mut()
                .for_each(|addr| addr.insert_str(0, "tcp+tls://"));
        }
        let mut clients = Vec::new();
        for addrs in addrs.chunks(nodes_per_session).cycle().take(sessions) {
            clients.push(connector.clone().connect(&addrs.join(",")).await?);
        }
        disable_nagle()?;
        let all = clients
            .iter()
            .cycle()
            .zip(0..tasks)
            .map(|(client, task)| Self {
                name: format!("{task}-"),
                client: client.clone(),
            });
        Ok(all.collect())
    }

    /// Creates this task's znode and returns its name.
    async fn enqueue(&self, parent: &str) -> Result<String, Error> {
        let options = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
        let prefix = format!("{parent}/{}", self.name);
        loop {
            match self.client.create(&prefix, b"", &options).await {
                Err(Error::NoNode) => {
                    self.create_parent(parent).await?;
                    continue;
                }
                Err(error) if is_connection_loss(&error) => {}
                result => return Ok(format!("{}{}", self.name, result?.1)),
            }
            retry(|| self.client.sync(parent)).await?;
            let nodes = retry(|| self.client.list_children(parent)).await?;
            if let Some(own) = nodes.into_iter().find(|node| node.starts_with(&self.name)) {
                return Ok(own);
            }
        }
    }

    async fn create_parent(&self, parent: &str) -> Result<(), Error> {
        let options = CreateMode::Persistent.with_acls(Acls::anyone_all());
        match retry(|| self.client.create(parent, b"", &options)).await {
            Ok(_) | Err(Error::NodeExists) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

impl LockClient for ZooKeeper {
    type Lock = String;

    async fn acquire(&self, keys: &[u32], params: &Params) -> Result<Grant<Self::Lock>, Failure> {
        let parent = format!("/{}", params.key_name(keys[0]));
        let own = self.enqueue(&parent).await?;
        loop {
            let nodes = retry(|| self.client.list_children(&parent)).await?;
            let ahead = nodes.iter().filter(|node| sequence(node) < sequence(&own));
            let Some(predecessor) = ahead.max_by_key(|node| sequence(node)) else {
                return Ok(Grant::unfenced(format!("{parent}/{own}")));
            };
            let predecessor = format!("{parent}/{predecessor}");
            let (stat, watcher) = retry(|| self.client.check_and_watch_stat(&predecessor)).await?;
            if stat.is_some() {
                watcher.changed().await;
            }
        }
    }

    async fn release(&self, held: String) -> Result<bool, Failure> {
        match retry(|| self.client.delete(&held, None)).await {
            Ok(()) | Err(Error::NoNode) => Ok(true),
            Err(error) => Err(error.into()),
        }
    }
}

/// Sets `TCP_NODELAY` on all of this process's sockets. ZooKeeper's Java client sets it, but this
/// library neither does nor exposes its socket.
fn disable_nagle() -> Result<()> {
    let process = pidfd_open(getpid(), PidfdFlags::empty())?;
    let entries = std::fs::read_dir("/proc/self/fd")?.flatten();
    let fds = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let is_set = |fd: &i32| {
        let copy = pidfd_getfd(&process, *fd, PidfdGetfdFlags::empty());
        copy.is_ok_and(|socket| set_tcp_nodelay(socket, true).is_ok())
    };
    match fds.filter(is_set).count() {
        0 => Err("cannot set TCP_NODELAY; is pidfd_getfd(2) blocked?".into()),
        _ => Ok(()),
    }
}

/// The ten zero-padded digits at the end of a znode's name, which sort numerically.
fn sequence(node: &str) -> &str {
    &node[node.len() - 10..]
}

/// The library reports I/O errors and timeouts of a connection as `Custom`.
fn is_connection_loss(error: &Error) -> bool {
    matches!(error, Error::ConnectionLoss | Error::Custom(_))
}

/// Retries until the request gets a reply or the session expires.
async fn retry<T, F: Future<Output = Result<T, Error>>>(
    request: impl Fn() -> F,
) -> Result<T, Error> {
    loop {
        match request().await {
            Err(error) if is_connection_loss(&error) => tokio::time::sleep(RETRY_DELAY).await,
            result => return result,
        }
    }
}
