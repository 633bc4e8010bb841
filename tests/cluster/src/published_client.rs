//! Adapts the published client (`ticketing` 0.4 on crates.io) to the workload engine.

use std::time::Duration;

use hex::FromHex;
use published::{
    BrokerMode, ReleaseOutcome, Ticket, TicketBroker, TicketError, TicketSet, TlsMode,
};
use ticketing_bench::Result;
use ticketing_loadgen::connect::{Held, Target};
use ticketing_loadgen::engine::{Failure, Grant, LockClient, Outcome, Params};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// A connected instance of the `ticketing` client from crates.io.
#[derive(Clone)]
pub struct PublishedClient(pub TicketBroker);

impl PublishedClient {
    /// Connects to a cluster, or to a single node on loopback that requires no token.
    pub async fn connect(target: &Target) -> Result<Self> {
        let broker = match (&target.identity, &target.token_file) {
            (Some(identity), Some(token_file)) => TicketBroker::builder()
                .addrs(&target.addresses)
                .token(std::fs::read_to_string(token_file)?.trim_end())
                .mode(BrokerMode::Cluster {
                    identity_fingerprint: FromHex::from_hex(identity)?,
                })
                .tls(target.tls_ca.clone().map_or(TlsMode::Off, TlsMode::Ca))
                .connect()?,
            _ => TicketBroker::connect_loopback(&target.addresses),
        };
        if !broker.wait_ready(CONNECT_TIMEOUT).await {
            return Err(format!("cannot connect to {}", target.addresses.join(",")).into());
        }
        Ok(Self(broker))
    }
}

impl LockClient for PublishedClient {
    type Lock = Held<Ticket, TicketSet>;

    async fn acquire(&self, keys: &[u32], params: &Params) -> Result<Grant<Self::Lock>, Failure> {
        let (wait, lease, min_work) = (params.wait, params.lease, params.min_work);
        let result = if let [key] = keys {
            let name = params.key_name(*key);
            let ticket = self.0.acquire(&name, wait, lease, min_work).await;
            ticket.map(|ticket| (ticket.token(), Held::Key(ticket)))
        } else {
            let names: Vec<_> = keys.iter().map(|key| params.key_name(*key)).collect();
            let names: Vec<_> = names.iter().map(String::as_str).collect();
            let set = self.0.acquire_set(&names, wait, lease, min_work).await;
            set.map(|set| (set.token(), Held::Set(set)))
        };
        let (token, lock) = result.map_err(classify)?;
        Ok(Grant {
            lock,
            token: Some(token),
            valid_until_ns: None,
            queued: None,
        })
    }

    async fn release(&self, lock: Self::Lock) -> Result<bool, Failure> {
        let result = match lock {
            Held::Key(ticket) => ticket.release().await,
            Held::Set(set) => set.release().await,
        };
        Ok(result.map_err(classify)? == ReleaseOutcome::Released)
    }
}

fn classify(error: TicketError) -> Failure {
    let outcome = match error {
        TicketError::Timeout => Outcome::TimedOut,
        // These acquires wait, so Busy never means that the key is held.
        TicketError::Busy | TicketError::ClientCapacity => Outcome::Overloaded,
        TicketError::Indeterminate => Outcome::Unknown,
        TicketError::Auth
        | TicketError::InsufficientLease
        | TicketError::UnsupportedDuration { .. }
        | TicketError::InvalidInput(_)
        | TicketError::Protocol(_) => Outcome::Invalid,
        _ => Outcome::Failed,
    };
    Failure::new(outcome, error)
}
