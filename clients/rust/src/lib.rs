//! The client of Ticketing, a distributed lock server: fair lines, leases, fencing tokens.
//!
//! A [`Client`] keeps its connections in the background, sends to the leader, pipelines whatever
//! its tasks ask for, and gives back what nobody wants any more. An acquire ends in a [`Ticket`],
//! or in an error of one of three kinds that ask for three reactions:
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
//! // At most 2 s in line, a lease of 30 s, of which at least 5 s must be left for the work.
//! let ticket = match client.acquire("seat/A-12", seconds(2), seconds(30), seconds(5)).await {
//!     Ok(ticket) => ticket,
//!     // Not granted, and it will not be: try again, or tell the buyer.
//!     Err(AcquireError::NotAcquired(why)) => return Err(why.into()),
//!     // Sent, and no answer settles it. Do not enter the critical section.
//!     Err(AcquireError::Indeterminate(why)) => return Err(why.into()),
//!     // Wrong call or configuration.
//!     Err(AcquireError::Mistake(why)) => return Err(why.into()),
//! };
//!
//! // Every write goes with the fencing token; work stops before the lease can end.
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
//! # What it promises
//!
//! - **At most once.** A request is sent again only while not one byte of it has been sent, or
//!   after an answer that names it and proves that it was not granted; then with what is left of
//!   the wait, rounded down. Everything else is [`Indeterminate`](AcquireError::Indeterminate).
//! - **Cancel at any instant.** A dropped future leaves no lock behind: what was not sent is not
//!   sent, and a grant that comes for what was is given back. So does a passed deadline, which
//!   abandons its request id and leaves the connection to everybody else.
//! - **Conservative leases.** [`Ticket::time_left`] counts from just before the request was sent.
//!   Choose `lease >= wait + work`.
//! - **Honest releases.** [`Ticket::release`] says what the server said. A dropped ticket is given
//!   back in the background, tried for at most 5 s. The lease is the last safety net.
//! - **Bounded.** Every queue has a bound, in [`limits`].
//!
//! # Connections
//!
//! A cluster gets one connection to each address, a single server two: one is used, and the other as soon as that breaks, is
//! suspect, or takes no more acquires. A broken one is made again
//! for ever, after 0.1 s doubling to 3.2 s, each pause drawn from its upper half. An address that
//! refuses the token, or where another server answers than expected, is tried every 15 to 30 s, so
//! that a rotated token needs no restart; while every address does so, acquires fail at once with
//! [`Mistake::Refused`].
//!
//! A connection ends when the server breaks the protocol, when a frame or a write makes no
//! progress for 3 s, when an answer is overdue by 3 s with nothing heard for as long, and when one
//! is overdue by 30 s. *Overdue* is counted from what servers promise: 1.5 s for a release, 4.5 s
//! for an acquire without wait, the wait for another. Others' requests on it then end as unknown,
//! which is why one caller's passed deadline is not enough. Meanwhile a connection that a caller
//! gave up on in silence is suspect: it is the last to be chosen.
//!
//! So a connection that has gone quiet can cost every call on it some seconds of its `wait`. Nobody suspects it
//! before the first caller has given up on it. A call that was written to it waits there, and ends as
//! unknown; one whose bytes the socket does not take is tried elsewhere once the connection has ended
//! for it, 3 s later, with what is then left of its wait. A `wait` of 5 s or more outlasts that.
//!
//! The wire carries whole seconds. A call that is tried again with less than a second of its wait left
//! asks with wait 0: it stands in no line any more, so *busy* then means that the key was held at that
//! instant, and that answer is final, although a little of the wait was left.
//!
//! # Watching it
//!
//! [`Client::stats`] is a snapshot of counters and gauges, [`Client::links`] how each connection
//! is, and [`Builder::on_timing`] is told how long each call took. `tracing` has a span for each acquire and events for connections at debug level, and warns
//! about refusals, about releases given up, and once about a lease shorter than wait and work. None ever has the client token in it.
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
    AcquireError, Fault, LinkError, Mistake, NotAcquired, ReleaseError, Unconfirmed, Unknown,
};
pub use key::Key;
pub use rustls;
pub use stats::{LinkStatus, Stats};
pub use ticket::{Released, Ticket, TicketSet};
pub use ticketing_protocol::ErrorCode;
pub use ticketing_protocol::handshake::HelloError;
pub use ticketing_protocol::{KeyError, KeySetError, Malformed};
pub use timing::Outcome;
