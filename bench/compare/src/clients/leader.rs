//! Keeps etcd's and ZooKeeper's clients connected to the leader.
//!
//! Ticketing's client sends every request to the leader, and hears of a new one from the other nodes.
//! These clients get the same advantages: no request is forwarded, and no client timeout or reconnect
//! backoff adds to a failover.

use std::sync::Arc;
use std::time::Duration;

use ticketing_bench::Result;
use tokio::sync::watch;
use tokio::time::sleep;

use super::RETRY_DELAY;
use crate::launch::{Probe, Service};

/// Close to Ticketing's heartbeat interval.
const POLL_INTERVAL: Duration = Duration::from_millis(30);

/// The leader's client address.
pub type Leader = watch::Receiver<String>;

/// Finds the leader. If it `may_fail`, also polls the other nodes until all receivers are dropped.
pub fn find(service: &Service, may_fail: bool) -> Result<Leader> {
    let addresses = &service.target.addresses;
    let (sender, receiver) = watch::channel(addresses[service.leader()?].clone());
    let probes = service.leader_probes().zip(addresses.clone());
    for (probe, address) in probes.filter(|_| may_fail) {
        let sender = sender.clone();
        // Each node has its own thread, because a frozen node blocks its probe.
        std::thread::spawn(move || poll(&probe, &address, &sender));
    }
    Ok(receiver)
}

fn poll(probe: &Probe, address: &str, leader: &watch::Sender<String>) {
    while !leader.is_closed() {
        if *leader.borrow() != address && probe.succeeds() {
            leader.send_replace(address.to_owned());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// A library's client of one node.
pub trait Endpoint: Send + Sync + Sized + 'static {
    type Error: Send;

    /// Continues this client's session on another node.
    fn move_to(&self, address: &str) -> impl Future<Output = Result<Self, Self::Error>> + Send;

    fn is_transient(error: &Self::Error) -> bool;
}

/// A connection that moves to each new leader.
pub struct Connection<E>(watch::Receiver<Arc<E>>);

impl<E: Endpoint> Connection<E> {
    pub fn new(endpoint: E, mut leader: Leader) -> Arc<Self> {
        let (sender, receiver) = watch::channel(Arc::new(endpoint));
        tokio::spawn(async move {
            let follow = async {
                while leader.changed().await.is_ok() {
                    let address = leader.borrow_and_update().clone();
                    let old = Arc::clone(&sender.borrow());
                    if let Ok(new) = old.move_to(&address).await {
                        sender.send_replace(Arc::new(new));
                    } else {
                        sleep(RETRY_DELAY).await;
                        leader.mark_changed();
                    }
                }
            };
            tokio::select! {
                () = follow => {}
                () = sender.closed() => {}
            }
        });
        Arc::new(Self(receiver))
    }

    /// Sends an idempotent request, and repeats it after a transient error or a change of leader.
    pub async fn retry<T: Send, F>(&self, request: impl Fn(Arc<E>) -> F) -> Result<T, E::Error>
    where
        F: Future<Output = Result<T, E::Error>>,
    {
        let mut current = self.0.clone();
        loop {
            let endpoint = Arc::clone(&current.borrow_and_update());
            let attempts = async {
                loop {
                    match request(Arc::clone(&endpoint)).await {
                        Err(error) if E::is_transient(&error) => sleep(RETRY_DELAY).await,
                        result => return result,
                    }
                }
            };
            tokio::select! {
                biased;
                result = attempts => return result,
                Ok(()) = current.changed() => {}
            }
        }
    }
}
