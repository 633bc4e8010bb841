//! The Rust client of Ticketing, a distributed lock server with FIFO queues, leases and fencing
//! tokens.
//!
//! A [`Client`] maintains its connections in the background, follows the leader, and pipelines
//! requests. An acquire returns a [`Ticket`] or one of three kinds of error:
//!
//! ```
//! # use ticketing_harness::fake::{FakeServer, grant_all};
//! use std::time::Duration;
//! use ticketing_client::{AcquireError, AcquireOptions, Client, LockLost};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let server = FakeServer::single(grant_all()).await;
//! # let address = server.address.to_string();
//! let seconds = Duration::from_secs;
//! let client = Client::single(address).resume(true).connect()?;
//!
//! let options = AcquireOptions::lease(seconds(10)).wait(seconds(60));
//! let ticket = match client.acquire("seat/A-12", options).await {
//!     Ok(ticket) => ticket,
//!     // Definitely not granted; retrying is safe.
//!     Err(AcquireError::NotAcquired(why)) => return Err(why.into()),
//!     // The outcome is unknown. Do not enter the critical section.
//!     Err(AcquireError::Indeterminate(why)) => return Err(why.into()),
//!     // Retrying will not help.
//!     Err(AcquireError::InvalidArgument(why)) => return Err(why.into()),
//! };
//!
//! // The scope releases the lock, and fails if the lock was lost during the work.
//! ticket.scope(async |ticket| {
//!     // Pass the fencing token with every write, and stop before the lease expires.
//!     let write = async { /* UPDATE ... SET fence = :token WHERE fence < :token */ };
//!     tokio::select! {
//!         () = write => {}
//!         () = ticket.ending(seconds(2)) => println!("stopped in time"),
//!     }
//!     Ok::<_, LockLost>(())
//! }).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Guarantees
//!
//! - **At most one ticket per call.** With [`Builder::resume`], an acquire whose connection or
//!   leader fails is sent again and keeps its place in the wait queue. It is
//!   [`Indeterminate`](AcquireError::Indeterminate) only if no leader gives a definite reply within
//!   the wait. Without it, an acquire is retried only after a reply that proves it was not granted.
//! - **Cancellation safety.** If a future is dropped or ends as Indeterminate, the client cancels
//!   the acquire at the server, which removes its waiter or releases its grant.
//! - **Conservative leases.** The lease counts from the grant, so it may be shorter than the wait.
//!   [`Ticket::time_left`] is a lower bound that allows for network and commit delays.
//! - **Acknowledged releases.** [`Ticket::release`] returns the server's result. A dropped ticket
//!   is released in the background, with retries for up to 5 s.
//! - **Bounded memory.** See [`limits`].
//!
//! # Shared locks, permits and dismissal
//!
//! Locks are exclusive unless you ask for [`AcquireOptions::shared`] or [`AcquireOptions::permits`].
//! [`Client::acquire_mixed`] gives each key of a set its own mode. A holder that finds the stock gone
//! calls [`Ticket::release_and_dismiss`] to end the wait of every
//! [`dismissible`](AcquireOptions::dismissible) acquire.
//!
//! # Connections
//!
//! The client keeps one connection per cluster node, or two to a single server. It reconnects with
//! jittered backoff from 0.1 s to 3.2 s, or every 0.1 s while acquires are pending. After an
//! authentication or configuration failure it retries every 1.6 to 3.2 s; while that applies to every
//! address, acquires fail with [`InvalidArgument::Refused`].
//!
//! A connection with outstanding requests exchanges heartbeats, and either side closes it after 3 s
//! of silence. If your runtime may be blocked for that long, use [`Builder::own_thread`].
//! [`sans_io`] lists every rule.
//!
//! # Testing
//!
//! A [`Fake`] gives your tests a [`Client`] that needs no server.
//!
//! # Monitoring
//!
//! Use [`Client::stats`], [`Client::links`] and [`Builder::on_event`]. The client also emits
//! `tracing` spans and events, which never contain the client token.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod client;
mod config;
mod driver;
mod error;
mod events;
mod fake;
mod key;
pub mod limits;
mod options;
mod room;
pub mod sans_io;
mod stats;
mod tcp;
mod ticket;

pub use client::Client;
pub use config::{Builder, ConfigError, ConfigFile, Domain, Fingerprint};
pub use error::{
    AcquireError, Fault, InvalidArgument, LinkError, LockLost, NotAcquired, ReleaseError,
    Unconfirmed, Unknown,
};
pub use events::Event;
pub use fake::{Fake, FakeFailure};
pub use key::Key;
pub use options::{AcquireOptions, Dismiss, NamedAttempt};
pub use room::RoomError;
pub use rustls;
pub use sans_io::QueuePosition;
pub use stats::{LinkStatus, Stats};
pub use tcp::connect_tcp;
pub use ticket::{Released, Ticket, TicketSet};
pub use ticketing_protocol::ErrorCode;
pub use ticketing_protocol::extension::{MaxHolders, Sequence};
pub use ticketing_protocol::handshake::HelloError;
pub use ticketing_protocol::{KeyError, KeySetError, Malformed};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
