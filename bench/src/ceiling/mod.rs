//! A minimal lock server that gives an upper bound (ceiling) on the throughput a client can reach.
//!
//! It speaks the single-node protocol from one epoll loop and keeps a wait queue per key. It has no
//! leases, timeouts or key sets. Optionally it syncs one block before each batch of replies, to
//! give the bound for durable servers.

mod event_loop;
mod log;
mod table;

pub use event_loop::Ceiling;
