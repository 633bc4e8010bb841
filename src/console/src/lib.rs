//! What `ticketing` and `loadgen` read from the command line and the environment, and how they
//! write to the terminal or the journal.

pub mod args;
pub mod overrides;
mod stderr;
pub mod time;
pub mod version;

pub use stderr::*;
