//! The write-ahead log: batches of records appended to preallocated, recycled segment files.

pub(crate) mod batch;
pub mod blocking;
pub(crate) mod index;
pub(crate) mod log;
pub(crate) mod parse;
pub(crate) mod planner;
mod recycling;
pub(crate) mod run;
pub(crate) mod scrub;
pub(crate) mod segment;
