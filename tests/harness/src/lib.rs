//! The harness shared by all integration and system tests, the benchmarks and `loadgen`.
//!
//! - [`Server`] and [`Cluster`] run the `ticketing` binary in a temporary directory.
//! - [`site::Site`] adds a waiting room and two gateways to a cluster.
//! - [`RawClient`] sends protocol frames, including malformed ones.
//! - [`FaultProxy`] drops, delays or resets TCP traffic.
//! - [`FakeServer`] replies according to a script, for testing clients.
//!
//! Tests must pass on a heavily loaded machine. Wait for a condition with [`wait_until`] instead of
//! sleeping, and wrap every upper bound on elapsed time in [`time_limit`]. A test that this machine cannot
//! run calls [`skip`].

pub mod admin;
mod certificate;
mod cgroup;
pub mod cluster;
mod crashes;
pub mod echo_shop;
pub mod fake;
pub mod gateway;
pub mod history;
mod issued;
mod memlock;
pub mod network;
mod ports;
pub mod process;
mod proxy;
pub mod raw;
pub mod room_proxy;
mod server;
pub mod site;
mod skip;
mod time;
pub mod usage;

pub use certificate::Certificate;
pub use cgroup::Cgroup;
pub use cluster::Cluster;
pub use fake::FakeServer;
pub use gateway::Gateway;
pub use issued::Issued;
pub use memlock::Memlock;
pub use ports::Ports;
pub use process::{Process, Signal};
pub use proxy::{FaultProxy, NetworkFault};
pub use raw::RawClient;
pub use server::{Options, Server};
pub use skip::{skip, skips_without};
pub use time::{
    SLACK, TIMEOUT, eventually, millis, repeat_until, secs, strict_timing, time_limit,
    try_wait_for, wait_for, wait_until,
};

/// A result whose error is a message for the person running the test.
pub type Result<T = (), E = String> = std::result::Result<T, E>;
