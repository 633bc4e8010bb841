//! Tests the server with the unmodified published client, `ticketing` 0.4.

mod interop;
mod requests;
mod tls;
mod upstream_suite;
mod waiting;

use std::time::Duration;

use published::{ReleaseOutcome, Ticket, TicketBroker, TicketError};
use ticketing_harness::{Options, Server, TIMEOUT};

/// Long enough never to time out during a test.
const LONG_WAIT: Duration = Duration::from_secs(60);
/// Long enough never to expire during a test.
const LONG_LEASE: Duration = Duration::from_secs(120);
/// The minimum lease time that must remain when a lock is granted.
const WORK: Duration = Duration::from_millis(10);

/// Starts a server and connects a client to it.
async fn started(options: Options) -> (Server, TicketBroker) {
    let server = Server::start(options);
    let broker = connected(&server).await;
    (server, broker)
}

async fn connected(server: &Server) -> TicketBroker {
    let broker = TicketBroker::connect_loopback([server.address.to_string()]);
    assert!(broker.wait_ready(TIMEOUT).await, "not connected");
    broker
}

/// Acquires without waiting.
async fn try_once(broker: &TicketBroker, key: &str) -> Result<Ticket, TicketError> {
    broker.acquire(key, Duration::ZERO, LONG_LEASE, WORK).await
}

/// Acquires a key, waiting for it if necessary.
async fn hold(broker: &TicketBroker, key: &str) -> Ticket {
    broker
        .acquire(key, LONG_WAIT, LONG_LEASE, WORK)
        .await
        .expect("acquired")
}

async fn release_held(ticket: Ticket) {
    let outcome = ticket.release().await.expect("reply");
    assert_eq!(outcome, ReleaseOutcome::Released);
}
