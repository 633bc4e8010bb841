//! The Rust client of Ticketing, a distributed lock server with FIFO queues, leases and fencing
//! tokens.
//!
//! A [`Client`] maintains its connections in the background, follows the leader, and pipelines
//! requests. An acquire returns a [`Ticket`] or one of three kinds of error:
//!
//! ```
//! # use ticketing_harness::fake::{FakeServer, grant_all};
//! use std::time::Duration;
//! use ticketing_client::{AcquireError, Client, Released};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let server = FakeServer::single(grant_all()).await;
//! # let address = server.address.to_string();
//! let seconds = Duration::from_secs;
//! let client = Client::single(address).connect()?;
//!
//! // Wait up to 2 s for a 30 s lease, of which at least 5 s must remain for the work.
//! let ticket = match client.acquire("seat/A-12", seconds(2), seconds(30), seconds(5)).await {
//!     Ok(ticket) => ticket,
//!     // Definitely not granted; retrying is safe.
//!     Err(AcquireError::NotAcquired(why)) => return Err(why.into()),
//!     // The outcome is unknown. Do not enter the critical section.
//!     Err(AcquireError::Indeterminate(why)) => return Err(why.into()),
//!     // Retrying will not help.
//!     Err(AcquireError::InvalidArgument(why)) => return Err(why.into()),
//! };
//!
//! // Pass the fencing token with every write, and stop before the lease expires.
//! let write = async { /* UPDATE ... SET fence = :token WHERE fence < :token */ };
//! tokio::select! {
//!     () = write => {}
//!     () = ticket.ending(seconds(2)) => println!("stopped in time"),
//! }
//! assert_eq!(ticket.release().await?, Released::Released);
//! # Ok(())
//! # }
//! ```
//!
//! # Guarantees
//!
//! - **At most one grant per call.** An acquire is retried only if none of it was sent, or if the
//!   reply proves that it was not granted. Other failures are
//!   [`Indeterminate`](AcquireError::Indeterminate). A retry uses the remaining wait, rounded down
//!   to seconds, so the last one may return [`Busy`](NotAcquired::Busy).
//! - **Cancellation safety.** If a future is dropped or times out, a later grant is released. Other
//!   requests on the connection are unaffected.
//! - **Conservative leases.** [`Ticket::time_left`] counts from just before the request was sent.
//! - **Acknowledged releases.** [`Ticket::release`] returns the server's result. A dropped ticket
//!   is released in the background, with retries for up to 5 s.
//! - **Bounded memory.** See [`limits`].
//!
//! # Connections
//!
//! The client keeps one connection per cluster node, or two to a single server. It reconnects with
//! jittered backoff from 0.1 s to 3.2 s. After an authentication or configuration failure it
//! retries every 15 to 30 s; while that applies to every address, acquires fail with
//! [`InvalidArgument::Refused`].
//!
//! A connection is closed on a protocol violation, after 3 s without progress on a frame or a
//! write, or when a reply is overdue by 3 s on a silent connection (30 s on an active one). Its
//! sent acquires then fail as Indeterminate, and its unsent ones are retried.
//!
//! A silent connection is avoided only after a call on it has timed out. Until then it can cost
//! calls several seconds of their wait.
//!
//! # Monitoring
//!
//! Use [`Client::stats`], [`Client::links`] and [`Builder::on_timing`]. The client also emits
//! `tracing` spans and events, which never contain the client token.
#![forbid(unsafe_code)]

mod backoff;
mod client;
mod config;
mod error;
mod key;
pub mod limits;
mod link;
mod release;
mod stats;
mod ticket;
mod times;
mod timing;
mod tls;

pub use client::Client;
pub use config::{Builder, ConfigError, Domain, Fingerprint};
pub use error::{
    AcquireError, Fault, InvalidArgument, LinkError, NotAcquired, ReleaseError, Unconfirmed,
    Unknown,
};
pub use key::Key;
pub use rustls;
pub use stats::{LinkStatus, Stats};
pub use ticket::{Released, Ticket, TicketSet};
pub use ticketing_protocol::ErrorCode;
pub use ticketing_protocol::handshake::HelloError;
pub use ticketing_protocol::{KeyError, KeySetError, Malformed};
pub use timing::Outcome;
