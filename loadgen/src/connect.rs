//! Connects `ticketing-client` to a service and adapts it to the engine.

use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use ticketing_client::limits::{MAX_PENDING_MAX, SINGLE_CONNECTIONS};
use ticketing_client::{
    AcquireError, AcquireOptions, Builder, Client, NotAcquired, Released, Ticket, TicketSet,
    Unknown,
};
use tokio::time::{Instant, sleep, timeout};

use crate::args::Common;
use crate::clock::now_ns;
use crate::engine::{Failure, Grant, LockClient, Outcome, Params};

const TOKEN_VARIABLE: &str = "TICKETING_CLIENT_TOKEN";
/// File descriptors needed in addition to the connections.
pub const FILES_RESERVED: u64 = 64;
const FIRST_CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for all connections. The run then starts anyway, as a node may be down.
const ALL_CONNECTIONS_TIMEOUT: Duration = Duration::from_secs(10);
/// Clients connect in batches because overflowing the listen backlog costs a one-second retry.
const CONNECT_BATCH: usize = 500;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The addresses and credentials of a service.
#[derive(Clone, Debug, Default)]
pub struct Target {
    /// The server address, or the cluster's addresses in slot order.
    pub addresses: Vec<String>,
    /// The cluster fingerprint in hex; `None` for a single node.
    pub identity: Option<String>,
    /// The file with the client token.
    pub token_file: Option<std::path::PathBuf>,
    /// CA certificates; enables TLS.
    pub tls_ca: Option<std::path::PathBuf>,
    /// Whether `TICKETING_CLIENT_TOKEN` overrides `token_file`.
    pub reads_environment: bool,
}

impl Target {
    /// The target given on the command line.
    #[must_use]
    pub fn from_args(common: &Common) -> Self {
        Self {
            addresses: common.connect.clone(),
            identity: common.identity.clone(),
            token_file: common.token_file.clone(),
            tls_ca: common.tls_ca.clone(),
            reads_environment: true,
        }
    }

    /// Returns how many connections each client should open, for a total of about `connections`.
    #[must_use]
    pub fn shares(&self, connections: Option<u32>) -> Vec<usize> {
        let per_client = match self.identity {
            Some(_) => self.addresses.len().max(1),
            None => SINGLE_CONNECTIONS,
        };
        let all = connections.map_or(per_client, |count| count as usize);
        let mut shares = vec![per_client; all / per_client];
        if self.identity.is_none() && !all.is_multiple_of(per_client) {
            shares.push(all % per_client);
        }
        if shares.is_empty() {
            shares.push(per_client);
        }
        shares
    }

    /// Creates one client per element of `shares`, with that many connections.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or no server is reachable.
    pub async fn connect(&self, shares: &[usize]) -> Result<Vec<Client>, String> {
        let mut clients = Vec::with_capacity(shares.len());
        for batch in shares.chunks(CONNECT_BATCH) {
            let from = clients.len();
            for share in batch {
                let builder = self.builder()?.max_pending(MAX_PENDING_MAX);
                let builder = match share {
                    1 => builder.one_connection(),
                    _ => builder,
                };
                clients.push(builder.connect().map_err(|error| error.to_string())?);
            }
            let deadline = Instant::now() + ALL_CONNECTIONS_TIMEOUT;
            for (client, share) in clients[from..].iter().zip(batch) {
                let ready = client.ready(FIRST_CONNECTION_TIMEOUT).await;
                ready.map_err(|error| error.to_string())?;
                while client.stats().links_up < *share && Instant::now() < deadline {
                    sleep(POLL_INTERVAL).await;
                }
            }
        }
        Ok(clients)
    }

    fn builder(&self) -> Result<Builder, String> {
        let builder = match (&self.addresses[..], &self.identity) {
            (addresses, Some(identity)) => Client::cluster(addresses.iter().cloned(), identity),
            ([address], None) => Client::single(address),
            (addresses, None) => {
                return Err(format!(
                    "connecting to {} addresses requires --identity; get it from `ticketing \
                     cluster fingerprint`",
                    addresses.len()
                ));
            }
        };
        let in_environment = std::env::var(TOKEN_VARIABLE).ok();
        let in_environment = in_environment.filter(|it| self.reads_environment && !it.is_empty());
        let builder = match (in_environment, &self.token_file) {
            (Some(token), _) => builder.token(token.trim_end_matches('\n')),
            (None, Some(file)) => builder.token_file(file),
            (None, None) => builder,
        };
        Ok(match &self.tls_ca {
            Some(file) => builder.tls_ca_file(file),
            None => builder,
        })
    }
}

/// A held key or key set.
pub enum Held<K, S> {
    /// A single key.
    Key(K),
    /// A key set.
    Set(S),
}

impl LockClient for Client {
    type Lock = Held<Ticket, TicketSet>;

    async fn acquire(&self, keys: &[u32], params: &Params) -> Result<Grant<Self::Lock>, Failure> {
        let (wait, lease, min_work) = (params.wait, params.lease, params.min_work);
        let result = if let [key] = keys {
            let ticket = self.acquire(
                params.key_name(*key),
                AcquireOptions::lease(lease).wait(wait).min_work(min_work),
            );
            ticket.await.map(Held::Key)
        } else {
            let names: Vec<_> = keys.iter().map(|key| params.key_name(*key)).collect();
            let set = self.acquire_set(
                &names,
                AcquireOptions::lease(lease).wait(wait).min_work(min_work),
            );
            set.await.map(Held::Set)
        };
        let lock = result.map_err(|error| Failure::new(classify(&error), error))?;
        // Read the clock before `time_left`, so that a pause between the two calls cannot make the
        // lease appear to end later than it does.
        let now_ns = now_ns();
        let (token, lease_left) = match &lock {
            Held::Key(ticket) => (ticket.token(), ticket.time_left()),
            Held::Set(set) => (set.token(), set.time_left()),
        };
        Ok(Grant {
            lock,
            token: Some(token),
            valid_until_ns: Some(now_ns + lease_left.as_nanos() as u64),
        })
    }

    async fn release(&self, lock: Self::Lock) -> Result<bool, Failure> {
        let result = match lock {
            Held::Key(ticket) => ticket.release().await,
            Held::Set(set) => set.release().await,
        };
        Ok(result.map_err(|error| Failure::new(Outcome::Unknown, error))? == Released::Released)
    }
}

fn classify(error: &AcquireError) -> Outcome {
    match error {
        AcquireError::NotAcquired(NotAcquired::TimedOut) => Outcome::TimedOut,
        AcquireError::NotAcquired(NotAcquired::Busy) => Outcome::Busy,
        AcquireError::NotAcquired(_) => Outcome::Refused,
        AcquireError::Indeterminate(Unknown::NoReply) => Outcome::NoReply,
        AcquireError::Indeterminate(_) => Outcome::Unknown,
        AcquireError::InvalidArgument(_) => Outcome::Invalid,
    }
}

/// Counts the established connections.
#[must_use]
pub fn count_connections(clients: &[Client]) -> usize {
    clients.iter().map(|client| client.stats().links_up).sum()
}

/// Closes the clients concurrently, giving up after `within`.
pub async fn close(clients: Vec<Client>, within: Duration) {
    let closing: tokio::task::JoinSet<()> = clients
        .into_iter()
        .map(|client| async move { client.close().await })
        .collect();
    // Remaining connections close when the process exits.
    let _ = timeout(within, closing.join_all()).await;
}

/// Raises the soft open-file limit to the hard limit.
///
/// # Errors
///
/// Fails if the limit is still too low for `connections`.
pub fn raise_file_limit(connections: usize) -> Result<(), String> {
    let needed = connections as u64 + FILES_RESERVED;
    let limit = getrlimit(Resource::Nofile);
    let all = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    // On failure the old limit remains, and is checked below.
    let _ = setrlimit(Resource::Nofile, all);
    match getrlimit(Resource::Nofile).current {
        Some(max) if max < needed => Err(format!(
            "{connections} connections need {needed} open files, but the limit is {max}; raise \
             the hard limit (`ulimit -n {needed}` as root), use --connections {}, or run several \
             processes and combine the results with `loadgen merge`",
            max.saturating_sub(FILES_RESERVED)
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_connections_among_clients() {
        let target = |addresses: &[&str], identity: Option<&str>| Target {
            addresses: addresses.iter().map(|it| (*it).to_owned()).collect(),
            identity: identity.map(str::to_owned),
            token_file: None,
            tls_ca: None,
            reads_environment: false,
        };
        let single = target(&["a"], None);
        assert_eq!(single.shares(None), [2]);
        assert_eq!(single.shares(Some(1)), [1]);
        assert_eq!(single.shares(Some(5)), [2, 2, 1]);
        assert_eq!(single.shares(Some(20_000)).len(), 10_000);
        let cluster = target(&["a", "b", "c"], Some("id"));
        assert_eq!(cluster.shares(None), [3]);
        assert_eq!(cluster.shares(Some(1)), [3]);
        assert_eq!(cluster.shares(Some(8)), [3, 3]);
    }
}
