//! ZooKeeper's documented lock recipe: each contender creates an ephemeral sequential znode under
//! the key. The lowest number holds the lock, and every waiter watches its predecessor.

use std::collections::BTreeSet;

use ticketing_bench::Result;
use ticketing_loadgen::engine::{Failure, Grant, LockClient, Params};
use tokio::sync::Mutex;
use zookeeper_client::{Acls, Client, CreateMode, Error};

use super::{CONNECT_TIMEOUT, LEASE};

/// One task's client. Several tasks share each session.
pub struct ZooKeeper {
    client: Client,
    /// Parent znodes known to exist.
    parents: Mutex<BTreeSet<String>>,
}

impl ZooKeeper {
    /// Spreads the tasks over `sessions`, each with a connection to one of the nodes.
    pub async fn connect(addrs: &[String], sessions: usize, tasks: usize) -> Result<Vec<Self>> {
        let mut clients = Vec::new();
        for session in 0..sessions {
            // A client connects to its first address, so rotate the list to spread sessions over
            // the nodes.
            let mut addrs = addrs.to_vec();
            let first = session % addrs.len();
            addrs.rotate_left(first);
            let connector = Client::connector()
                .with_session_timeout(LEASE)
                .with_connection_timeout(CONNECT_TIMEOUT);
            clients.push(connector.connect(&addrs.join(",")).await?);
        }
        let all = clients.iter().cycle().take(tasks).map(|client| Self {
            client: client.clone(),
            parents: Mutex::default(),
        });
        Ok(all.collect())
    }

    async fn create_parent(&self, parent: &str) -> Result<(), Error> {
        let options = CreateMode::Persistent.with_acls(Acls::anyone_all());
        match self.client.create(parent, b"", &options).await {
            Ok(_) | Err(Error::NodeExists) => {
                self.parents.lock().await.insert(parent.to_owned());
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}

impl LockClient for ZooKeeper {
    type Lock = String;

    async fn acquire(&self, keys: &[u32], params: &Params) -> Result<Grant<Self::Lock>, Failure> {
        let parent = format!("/{}", params.key_name(keys[0]));
        if !self.parents.lock().await.contains(&parent) {
            self.create_parent(&parent).await?;
        }
        let options = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
        let prefix = format!("{parent}/lock-");
        let (_, number) = self.client.create(&prefix, b"", &options).await?;
        let own = format!("lock-{number}");
        loop {
            // Sequence numbers are zero-padded, so names sort numerically.
            let nodes = self.client.list_children(&parent).await?;
            let Some(predecessor) = nodes.into_iter().filter(|node| *node < own).max() else {
                return Ok(Grant::unfenced(format!("{parent}/{own}")));
            };
            let predecessor = format!("{parent}/{predecessor}");
            let (stat, watcher) = self.client.check_and_watch_stat(&predecessor).await?;
            if stat.is_some() {
                watcher.changed().await;
            }
        }
    }

    async fn release(&self, held: String) -> Result<bool, Failure> {
        self.client.delete(&held, None).await?;
        Ok(true)
    }
}
