//! Graceful shutdown on SIGTERM.

mod draining;
mod in_flight;
