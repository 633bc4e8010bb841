//! A workload engine and history checker for lock services.
//!
//! The [`engine`] runs acquire/release pairs through any lock client and reports each step to an
//! observer. The benchmarks and cluster tests supply their own clients and observers. The
//! `loadgen` binary uses [`run`], which feeds the [`checker`] and [`stats`] to produce a
//! [`report`].

// `eprintln!` can block or panic; use `ticketing_diagnostics`.
#![deny(clippy::print_stderr)]

pub mod args;
pub mod capacity;
pub mod chaos;
pub mod checker;
pub mod clock;
pub mod connect;
pub mod engine;
pub mod history;
pub mod html;
pub mod latency;
pub mod merge;
mod mixed;
pub mod plot;
pub mod progress;
pub mod report;
pub mod run;
pub mod sale;
pub mod saturation;
pub mod signals;
pub mod stats;
mod workloads;
