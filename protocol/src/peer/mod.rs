//! The peer protocol, version 1.
//!
//! Integers are little-endian, so log records can be sent in their on-disk format. A connection
//! starts with a mutually authenticated [`hello`], followed by [`frame`]s.

pub mod addresses;
pub mod body;
mod commit_ages;
pub mod frame;
pub mod hello;
mod wire;

pub use addresses::{Addresses, AddressesBuffer};
pub use body::{Body, EntryId, Kind, Report, Run, SnapshotId};
pub use commit_ages::{CommitAge, CommitAges};
pub use frame::{Frame, Malformed, Parsed, parse};
pub use hello::{Hello, HelloError, Refusal, Verdict, Versions};
