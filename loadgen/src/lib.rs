//! A workload engine and history checker for lock services.
//!
//! The [`engine`] runs acquire/release pairs through any lock client and reports each step to an
//! observer. The benchmarks and cluster tests supply their own clients and observers. The
//! `loadgen` binary uses [`run`], which feeds the [`checker`] and [`stats`] to produce a
//! [`report`] and an [`assessment`].

// `eprintln!` can block or panic; use `ticketing_console`.
#![deny(clippy::print_stderr)]

pub mod args;
pub mod assessment;
pub mod capacity;
pub mod chaos;
pub mod checker;
pub mod clock;
pub mod connect;
pub mod engine;
pub mod history;
mod html;
pub mod latency;
pub mod merge;
mod mixed;
pub mod progress;
pub mod report;
pub mod room;
pub mod run;
pub mod sale;
pub mod saturation;
pub mod scheduling;
pub mod signals;
pub mod stats;
mod workloads;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Ignores poisoning: a task that panics ends the run with an error anyway.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
