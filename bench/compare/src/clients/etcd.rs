//! The protocol of etcd's `concurrency.Mutex`: each contender puts a key with its lease under the
//! lock's prefix. The oldest key holds the lock, and every waiter watches its predecessor.
//!
//! This client causes less work in the server than the Go package and the Lock RPC do. One range
//! returns both the contender's key and its predecessor, and reads only the index. The reads are
//! serializable, which is safe because no key is ever added ahead of a contender.

use std::sync::{Arc, Weak};

use etcd_client::{
    Certificate, Client, CompactionOptions, Compare, CompareOp, ConnectOptions, Error, GetOptions,
    KeyValue, PutOptions, SortOrder, SortTarget, TlsOptions, Txn, TxnOp, TxnOpResponse,
    WatchStream,
};
use ticketing_bench::Result;
use ticketing_loadgen::connect::Target;
use ticketing_loadgen::engine::{Failure, Grant, LockClient, Outcome, Params};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::LEASE;
use super::leader::{Connection, Endpoint, Leader};

/// The gRPC status codes Canceled, Unknown and Unavailable. tonic reports a lost connection as any of them.
const TRANSIENT_CODES: [i32; 3] = [1, 2, 14];

/// One task's client. Each task needs its own lease, which names its key.
pub struct Etcd {
    connection: Arc<Connection<Node>>,
    lease: i64,
}

struct Node {
    client: Client,
    options: ConnectOptions,
    /// Streams whose watch was canceled. Reusing one is cheaper than opening another.
    idle_streams: Mutex<Vec<WatchStream>>,
}

impl Etcd {
    /// Spreads the tasks over `connections`.
    pub async fn connect(
        target: &Target,
        leader: Leader,
        connections: usize,
        tasks: usize,
    ) -> Result<Vec<Self>> {
        let (address, options) = (leader.borrow().clone(), options(target)?);
        let mut shared = Vec::new();
        for _ in 0..connections {
            let node = Node::connect(&address, options.clone()).await?;
            shared.push(Connection::new(node, leader.clone()));
        }
        let mut all = Vec::new();
        for connection in shared.into_iter().cycle().take(tasks) {
            let grant = connection.retry(|node| async move {
                node.client
                    .lease_client()
                    .grant(LEASE.as_secs() as i64, None)
                    .await
            });
            let lease = grant.await?.id();
            tokio::spawn(keep_alive(Arc::downgrade(&connection), lease));
            all.push(Self { connection, lease });
        }
        Ok(all)
    }
}

impl LockClient for Etcd {
    type Lock = String;

    async fn acquire(&self, keys: &[u32], params: &Params) -> Result<Grant<String>, Failure> {
        let prefix = params.key_name(keys[0]) + "/";
        let key = format!("{prefix}{:x}", self.lease);
        let connection = &self.connection;
        let mut tail = connection
            .retry(|it| it.enqueue(&prefix, &key, self.lease))
            .await?;
        while let Some(own) = tail.first().filter(|it| it.key() == key.as_bytes()) {
            let Some(predecessor) = tail.get(1) else {
                return Ok(Grant::unfenced(key));
            };
            connection.retry(|it| it.wait_deleted(predecessor)).await?;
            tail = connection.retry(|it| it.tail(&prefix, own)).await?;
        }
        Err(Failure::new(Outcome::Failed, "the lease has expired"))
    }

    async fn release(&self, key: String) -> Result<bool, Failure> {
        let key = key.as_str();
        let delete =
            |node: Arc<Node>| async move { node.client.kv_client().delete(key, None).await };
        self.connection.retry(delete).await?;
        Ok(true)
    }
}

/// Revokes all leases and compacts the history. Otherwise the leases would expire during the next
/// measurement, and ranges would scan the keys of all earlier ones.
pub async fn clean_up(target: &Target, address: &str) -> Result<()> {
    let mut client = Client::connect([address], Some(options(target)?)).await?;
    let revokes = JoinSet::from_iter(client.leases().await?.leases().iter().map(|lease| {
        let (mut client, id) = (client.lease_client(), lease.id());
        async move { client.revoke(id).await }
    }));
    // A lease may have expired meanwhile, so errors are expected.
    revokes.join_all().await;
    let revision = client
        .status()
        .await?
        .header()
        .map_or(0, |it| it.revision());
    let options = CompactionOptions::new().with_physical();
    client.compact(revision, Some(options)).await?;
    Ok(())
}

impl Node {
    async fn connect(address: &str, options: ConnectOptions) -> Result<Self, Error> {
        Ok(Self {
            client: Client::connect([address], Some(options.clone())).await?,
            options,
            idle_streams: Mutex::default(),
        })
    }

    /// Creates `key` unless an earlier attempt did, and returns its [`Self::tail`].
    async fn enqueue(
        self: Arc<Self>,
        prefix: &str,
        key: &str,
        lease: i64,
    ) -> Result<Vec<KeyValue>, Error> {
        let put = TxnOp::put(key, "", Some(PutOptions::new().with_lease(lease)));
        let txn = Txn::new()
            .when([Compare::create_revision(key, CompareOp::Equal, 0)])
            .and_then([put, TxnOp::get(prefix, Some(newest_two()))])
            .or_else([TxnOp::get(key, None)]);
        let reply = self.client.kv_client().txn(txn).await?;
        let Some(TxnOpResponse::Get(mut range)) = reply.op_responses().pop() else {
            unreachable!("both branches end with a range");
        };
        match reply.succeeded() {
            true => Ok(range.take_kvs()),
            false => self.tail(prefix, &range.kvs()[0]).await,
        }
    }

    /// The end of the wait queue up to `own`: that key, and then its predecessor if it has one.
    async fn tail(self: Arc<Self>, prefix: &str, own: &KeyValue) -> Result<Vec<KeyValue>, Error> {
        let options = newest_two().with_max_create_revision(own.create_revision());
        let mut client = self.client.kv_client();
        let mut reply = client
            .get(prefix, Some(options.clone().with_serializable()))
            .await?;
        // A new leader may not have applied the put yet.
        if reply
            .header()
            .is_none_or(|it| it.revision() < own.create_revision())
        {
            reply = client.get(prefix, Some(options)).await?;
        }
        Ok(reply.take_kvs())
    }

    /// Watches from now on, and then checks that the key still exists. A watch from a past revision
    /// would need no check, but the server starts those only every 100 ms.
    async fn wait_deleted(self: Arc<Self>, watched: &KeyValue) -> Result<(), Error> {
        let idle = self.idle_streams.lock().await.pop();
        let mut stream = match idle {
            Some(mut stream) => stream.watch(watched.key(), None).await.map(|()| stream)?,
            None => {
                self.client
                    .watch_client()
                    .watch(watched.key(), None)
                    .await?
            }
        };
        let mut id = None;
        while let Some(message) = stream.message().await? {
            let is_deleted = if message.created() {
                id = Some(message.watch_id());
                let options = GetOptions::new().with_serializable().with_keys_only();
                let now = self
                    .client
                    .kv_client()
                    .get(watched.key(), Some(options))
                    .await?;
                now.kvs().first().map(KeyValue::create_revision) != Some(watched.create_revision())
            } else {
                id == Some(message.watch_id())
            };
            if is_deleted {
                stream.cancel(message.watch_id()).await?;
                self.idle_streams.lock().await.push(stream);
                break;
            }
        }
        Ok(())
    }
}

impl Endpoint for Node {
    type Error = Error;

    async fn move_to(&self, address: &str) -> Result<Self, Error> {
        Self::connect(address, self.options.clone()).await
    }

    fn is_transient(error: &Error) -> bool {
        !matches!(error, Error::GRpcStatus(it) if !TRANSIENT_CODES.contains(&it.code().into()))
    }
}

fn options(target: &Target) -> Result<ConnectOptions> {
    let mut options = ConnectOptions::new();
    if let Some(path) = &target.tls_ca {
        let ca = Certificate::from_pem(std::fs::read(path)?);
        options = options.with_tls(TlsOptions::new().ca_certificate(ca));
    }
    Ok(options)
}

fn newest_two() -> GetOptions {
    let keys = GetOptions::new().with_prefix().with_keys_only();
    keys.with_sort(SortTarget::Create, SortOrder::Descend)
        .with_limit(2)
}

/// Renews a lease at a third of its TTL, as etcd's own sessions do.
async fn keep_alive(connection: Weak<Connection<Node>>, lease: i64) -> Option<()> {
    // Opening the stream renews the lease once.
    let renew = |node: Arc<Node>| async move { node.client.lease_client().keep_alive(lease).await };
    loop {
        sleep(LEASE / 3).await;
        connection.upgrade()?.retry(renew).await.ok()?;
    }
}
