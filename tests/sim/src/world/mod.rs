//! The simulated environment: time, randomness, network, clocks and the event log.
//!
//! These modules are independent of Raft and locks. To stay deterministic, they use no real clock,
//! threads or hash-ordered iteration.

pub mod clock;
pub mod event_log;
pub mod events;
pub mod network;
pub mod rng;
