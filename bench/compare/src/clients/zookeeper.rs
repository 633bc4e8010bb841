//! ZooKeeper's documented lock recipe: each contender creates an ephemeral sequential znode under
//! the key. The lowest number holds the lock, and every waiter watches its predecessor.
//!
//! As the recipe advises, requests are retried after a connection loss, and a znode's name
//! identifies its creator, so that a create whose reply was lost can be found.
//!
//! A session's requests are served in order, so the create and the listing share one round trip.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use rustix::net::sockopt::set_tcp_nodelay;
use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};
use ticketing_bench::Result;
use ticketing_loadgen::connect::Target;
use ticketing_loadgen::engine::{Failure, Grant, LockClient, Outcome, Params};
use zookeeper_client::{Acls, Client, Connector, CreateMode, Error, TlsOptions};

use super::LEASE;
use super::leader::{Connection, Endpoint, Leader};

/// One task's client. Several tasks share each session.
pub struct ZooKeeper {
    connection: Arc<Connection<Session>>,
    /// The prefix of this task's znodes.
    name: String,
}

struct Session {
    client: Client,
    connector: Connector,
    scheme: &'static str,
}

impl ZooKeeper {
    /// Spreads the tasks over `sessions`. If the leader `may_fail`, dropping the clients leaves the sessions open.
    pub async fn connect(
        target: &Target,
        leader: Leader,
        may_fail: bool,
        sessions: usize,
        tasks: usize,
    ) -> Result<Vec<Self>> {
        let mut connector = Client::connector().with_session_timeout(LEASE);
        if may_fail {
            // Otherwise the old leader's client would close the session when it is dropped.
            connector = connector.with_detached();
        }
        let (mut scheme, address) = ("tcp", leader.borrow().clone());
        if let Some(path) = &target.tls_ca {
            let ca = std::fs::read_to_string(path)?;
            connector = connector.with_tls(TlsOptions::new().with_pem_ca(&ca)?);
            scheme = "tcp+tls";
        }
        let mut shared = Vec::new();
        for _ in 0..sessions {
            let session = Session::connect(connector.clone(), scheme, &address).await?;
            shared.push(Connection::new(session, leader.clone()));
        }
        disable_nagle()?;
        let client = |task| Self {
            connection: Arc::clone(&shared[task % sessions]),
            name: format!("{task}-"),
        };
        Ok((0..tasks).map(client).collect())
    }
}

impl LockClient for ZooKeeper {
    type Lock = String;

    async fn acquire(&self, keys: &[u32], params: &Params) -> Result<Grant<String>, Failure> {
        let parent = &format!("/{}", params.key_name(keys[0]));
        let (connection, is_sent) = (&self.connection, AtomicBool::new(false));
        let enqueue =
            connection.retry(|it| it.enqueue(parent, &self.name, is_sent.swap(true, Relaxed)));
        let mut nodes = enqueue.await?;
        while let Some(own) = nodes.iter().find(|it| it.starts_with(&self.name)) {
            let ahead = nodes.iter().filter(|node| sequence(node) < sequence(own));
            let Some(predecessor) = ahead.max_by_key(|node| sequence(node)) else {
                return Ok(Grant::unfenced(format!("{parent}/{own}")));
            };
            nodes = connection
                .retry(|it| it.list_after(parent, predecessor))
                .await?;
        }
        Err(Failure::new(Outcome::Failed, "the waiter's znode is gone"))
    }

    async fn release(&self, held: String) -> Result<bool, Failure> {
        let held = &held;
        let delete = |it: Arc<Session>| async move { it.client.delete(held, None).await };
        match self.connection.retry(delete).await {
            Ok(()) | Err(Error::NoNode) => Ok(true),
            Err(error) => Err(error.into()),
        }
    }
}

impl Session {
    async fn connect(
        connector: Connector,
        scheme: &'static str,
        address: &str,
    ) -> Result<Self, Error> {
        let url = format!("{scheme}://{address}");
        let client = connector.clone().connect(&url).await?;
        Ok(Self {
            client,
            connector,
            scheme,
        })
    }

    /// Creates a znode that starts with `name` unless an earlier attempt did, and lists the contenders.
    async fn enqueue(
        self: Arc<Self>,
        parent: &str,
        name: &str,
        is_retry: bool,
    ) -> Result<Vec<String>, Error> {
        let client = &self.client;
        if is_retry {
            client.sync(parent).await?;
            match client.list_children(parent).await {
                Ok(nodes) if !nodes.iter().any(|it| it.starts_with(name)) => {}
                Err(Error::NoNode) => {}
                result => return result,
            }
        }
        let [persistent, sequential] = [CreateMode::Persistent, CreateMode::EphemeralSequential]
            .map(|mode| mode.with_acls(Acls::anyone_all()));
        let path = format!("{parent}/{name}");
        loop {
            // The library sends a request when it is made, not when it is awaited.
            let created = client.create(&path, b"", &sequential);
            let nodes = client.list_children(parent);
            match created.await {
                Ok(_) => return nodes.await,
                Err(Error::NoNode) => drop(client.create(parent, b"", &persistent)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits until `predecessor` is deleted, and lists the contenders.
    async fn list_after(
        self: Arc<Self>,
        parent: &str,
        predecessor: &str,
    ) -> Result<Vec<String>, Error> {
        let path = format!("{parent}/{predecessor}");
        // Unlike `exists`, this leaves no watch on a missing znode.
        match self.client.get_and_watch_data(&path).await {
            Ok((.., watcher)) => drop(watcher.changed().await),
            Err(Error::NoNode) => {}
            Err(error) => return Err(error),
        }
        self.client.list_children(parent).await
    }
}

impl Endpoint for Session {
    type Error = Error;

    async fn move_to(&self, address: &str) -> Result<Self, Error> {
        let connector = self.connector.clone().with_fail_eagerly();
        let connector = connector.with_session(self.client.session().clone());
        let session = Self::connect(connector, self.scheme, address).await?;
        disable_nagle().map_err(|it| Error::UnexpectedError(it.to_string()))?;
        Ok(session)
    }

    /// The library reports I/O errors and timeouts of a connection as `Custom`.
    fn is_transient(error: &Error) -> bool {
        matches!(
            error,
            Error::ConnectionLoss | Error::SessionMoved | Error::Custom(_)
        )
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
