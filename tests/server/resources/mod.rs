//! Memory, CPU, thread and descriptor usage of the server process.
//!
//! Memory means anonymous RSS, which excludes the mapped log segments.

mod accept_errors;
mod connections;
mod contention;
mod floods;
mod memory;
mod memory_limit;
mod placement;
mod process;
mod shares;
