//! The peer protocol's wire format (`docs/reference/peer-protocol.md`).
//!
//! Integers are little-endian, so log records can be sent in their on-disk format. A connection
//! starts with a mutually authenticated [`hello`], followed by [`Frame`]s.

mod addresses;
mod body;
mod commit_ages;
mod fields;
mod frame;
pub mod hello;
mod raft;
#[cfg(test)]
mod tests;

pub use addresses::{Addresses, AddressesBuffer};
pub use body::{Body, DiskWaits, Keepalive};
pub use commit_ages::{CommitAge, CommitAges};
pub use frame::{Frame, HEADER_BYTES, Malformed, Parsed, parse};
pub use hello::{Decision, Hello, HelloError, Versions};
