//! Startup recovery. `scan` decides from the bytes alone which batches are valid, `repair` acts on
//! that verdict, and `open` is the entry point. `reader` runs the same scan read-only.

pub(crate) mod open;
pub(crate) mod reader;
pub(crate) mod repair;
mod reset;
pub(crate) mod scan;
