//! The ceiling: a minimal server that gives an upper bound on a client's throughput.
//!
//! It speaks the single-node protocol from one epoll loop and keeps a wait queue per key. It has no
//! leases, timeouts or key sets. Optionally it syncs one block before each batch of replies, which
//! makes it an upper bound for durable servers.

mod event_loop;
mod log;
mod table;

pub use event_loop::Ceiling;
