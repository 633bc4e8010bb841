//! Connects `ticketing-client` to a service and adapts it to the engine.

use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use ticketing_client::limits::{MAX_PENDING_MAX, SINGLE_CONNECTIONS};
use ticketing_client::{
    AcquireError, AcquireOptions, Builder, Client, ConfigError, ConfigFile, Dismiss, LinkError,
    NotAcquired, QueuePosition, ReleaseError, Released, Ticket, TicketSet, Unknown,
};
use ticketing_harness::Cluster;
use tokio::time::{Instant, sleep, timeout};

use crate::args::Common;
use crate::clock::now_ns;
use crate::engine::{Failure, Grant, LockClient, Outcome, Params, Queued, Terms};

/// File descriptors needed in addition to the connections.
pub const FILES_RESERVED: u64 = 64;
const UNREACHABLE_NOTICE_DELAY: Duration = Duration::from_millis(600);
const FIRST_CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for all connections. The run then starts anyway, as a node may be down.
const ALL_CONNECTIONS_TIMEOUT: Duration = Duration::from_secs(10);
/// Clients connect in batches because overflowing the listen backlog costs a one-second retry.
const CONNECT_BATCH: usize = 500;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const PROBE_LEASE: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// The addresses and credentials of a service.
#[derive(Clone, Debug, Default)]
pub struct Target {
    /// The server address, or any of the cluster's addresses.
    pub addresses: Vec<String>,
    /// The cluster fingerprint in hex; `None` for a single node.
    pub identity: Option<String>,
    pub token_file: Option<std::path::PathBuf>,
    /// CA certificates; enables TLS.
    pub tls_ca: Option<std::path::PathBuf>,
    /// Whether `TICKETING_CLIENT_TOKEN` overrides `token_file`.
    pub reads_environment: bool,
    /// Whether an acquire that gets no reply fails instead of resuming.
    pub no_resume: bool,
}

impl From<ConfigFile> for Target {
    fn from(file: ConfigFile) -> Self {
        Self {
            addresses: file.connect,
            identity: file.identity,
            token_file: file.token_file,
            tls_ca: file.tls_ca,
            reads_environment: false,
            no_resume: file.resume == Some(false),
        }
    }
}

impl Target {
    /// The target given on the command line.
    ///
    /// # Errors
    /// Fails if the `--config` file is invalid.
    pub fn from_args(common: &Common) -> Result<Self, String> {
        Ok(Self {
            reads_environment: true,
            ..common.servers.settings()?.into()
        })
    }

    /// The target of a local cluster.
    ///
    /// # Errors
    /// Fails if the cluster's `client.toml` is invalid.
    pub fn from_cluster(cluster: &Cluster) -> Result<Self, String> {
        let file = ConfigFile::load(cluster.root().join("client/client.toml"));
        file.map(Self::from).map_err(|error| error.to_string())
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
                let builder = self.builder().map_err(|error| error.to_string())?;
                let builder = builder.max_pending(MAX_PENDING_MAX);
                let builder = match share {
                    1 => builder.one_connection(),
                    _ => builder,
                };
                clients.push(builder.connect().map_err(|error| error.to_string())?);
            }
            if from == 0 {
                report_if_unreachable(&clients[0]).await;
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

    /// A client builder for this target.
    ///
    /// # Errors
    /// Fails if there are several addresses but no identity.
    pub fn builder(&self) -> Result<Builder, ConfigError> {
        let file = ConfigFile {
            connect: self.addresses.clone(),
            identity: self.identity.clone(),
            token_file: self.token_file.clone(),
            tls_ca: self.tls_ca.clone(),
            resume: Some(!self.no_resume),
        };
        match self.reads_environment {
            true => Ok(file.builder()?.token_from_env()),
            false => file.builder(),
        }
    }
}

/// Explains the wait for a server that is down.
async fn report_if_unreachable(client: &Client) {
    // Other errors mean that the connection is merely slow, or end the run at once.
    if let Err(error @ LinkError::Io { .. }) = client.ready(UNREACHABLE_NOTICE_DELAY).await {
        ticketing_console::report(format_args!(
            "loadgen: cannot connect to {error}; retrying for {FIRST_CONNECTION_TIMEOUT:?}"
        ));
    }
}

/// A held key or key set.
pub enum Held<K, S> {
    Key(K),
    Set(S),
}

impl LockClient for Client {
    type Lock = Held<Ticket, TicketSet>;

    async fn acquire(&self, keys: &[u32], params: &Params) -> Result<Grant<Self::Lock>, Failure> {
        self.acquire_on(keys, &Terms::default(), params).await
    }

    async fn acquire_on(
        &self,
        keys: &[u32],
        terms: &Terms,
        params: &Params,
    ) -> Result<Grant<Self::Lock>, Failure> {
        let mut options = AcquireOptions::lease(params.lease)
            .wait(params.wait)
            .min_work(params.min_work)
            .position_updates(false);
        options = terms
            .mode(0)
            .limit()
            .map_or(options.shared(), |count| options.permits(count.into()));
        if terms.dismissible {
            options = options.dismissible();
        }
        let (mut first_ns, mut last_ns, mut queued_attempt) = (None, 0, 0);
        let on_queued = |position: QueuePosition| {
            (last_ns, queued_attempt) = (now_ns(), position.attempt);
            first_ns.get_or_insert(last_ns);
        };
        let result = match *keys {
            [key] if params.reports_queued => {
                let ticket = self.acquire_with_position(params.key_name(key), options, on_queued);
                ticket.await.map(Held::Key)
            }
            [key] => self
                .acquire(params.key_name(key), options)
                .await
                .map(Held::Key),
            _ => {
                let names = keys.iter().map(|key| params.key_name(*key));
                let names: Vec<_> = names.zip((0..).map(|index| terms.mode(index))).collect();
                self.acquire_mixed(&names, options).await.map(Held::Set)
            }
        };
        let queued = first_ns.map(|first_ns| {
            let is_last_attempt = match &result {
                Ok(Held::Key(ticket)) => ticket.attempts() == queued_attempt,
                // Its order is not checked, and `stats` would scan all the other waiters.
                Err(AcquireError::NotAcquired(NotAcquired::Dismissed { .. })) => false,
                // An error does not name its attempt.
                _ => self.stats().resumed == 0,
            };
            Queued {
                first_ns,
                last_attempt_ns: is_last_attempt.then_some(last_ns),
            }
        });
        let lock = result.map_err(|error| Failure {
            queued,
            ..Failure::new(classify(&error), error)
        })?;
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
            queued,
        })
    }

    async fn release(&self, lock: Self::Lock) -> Result<bool, Failure> {
        let result = match lock {
            Held::Key(ticket) => ticket.release().await,
            Held::Set(set) => set.release().await,
        };
        was_held(result)
    }

    async fn dismiss(&self, lock: Self::Lock, params: &Params) -> Result<bool, Failure> {
        let dismiss = Dismiss::new("sold out").lasting(params.dismissal);
        was_held(match lock {
            Held::Key(ticket) => ticket.release_and_dismiss(dismiss).await,
            Held::Set(set) => {
                let last = set.keys().last().map(str::to_owned);
                set.release_and_dismiss(last.as_slice(), dismiss).await
            }
        })
    }
}

fn was_held(result: Result<Released, ReleaseError>) -> Result<bool, Failure> {
    Ok(result.map_err(|error| Failure::new(Outcome::Unknown, error))? != Released::NotCurrent)
}

fn classify(error: &AcquireError) -> Outcome {
    match error {
        AcquireError::NotAcquired(NotAcquired::TimedOut) => Outcome::TimedOut,
        AcquireError::NotAcquired(NotAcquired::Held) => Outcome::Held,
        AcquireError::NotAcquired(NotAcquired::Overloaded) => Outcome::Overloaded,
        AcquireError::NotAcquired(NotAcquired::Dismissed { .. }) => Outcome::Dismissed,
        AcquireError::NotAcquired(_) => Outcome::Failed,
        AcquireError::Indeterminate(Unknown::NoReply) => Outcome::NoReply,
        AcquireError::Indeterminate(_) => Outcome::Unknown,
        AcquireError::InvalidArgument(_) => Outcome::Invalid,
    }
}

#[must_use]
pub fn count_connections(clients: &[Client]) -> usize {
    clients.iter().map(|client| client.stats().links_up).sum()
}

/// Sends an acquire for `key`, and returns whether the service replies to it or to any other
/// request in time. An open connection proves nothing, because a frozen server keeps it open.
pub async fn is_serving(clients: &[Client], key: &str, within: Duration) -> bool {
    let replies = || -> u64 {
        let stats = clients.iter().map(Client::stats);
        stats
            .map(|it| it.granted + it.held + it.overloaded + it.released)
            .sum()
    };
    let before = replies();
    let options = AcquireOptions::lease(PROBE_LEASE).wait(Duration::ZERO);
    let probe = async {
        while replies() == before {
            // Dropping a ticket releases it.
            drop(clients[0].acquire(key, options).await);
            sleep(PROBE_INTERVAL).await;
        }
    };
    let _ = timeout(within, probe).await;
    replies() > before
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
             processes and combine the results with the `merge` command",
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
            ..Target::default()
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
