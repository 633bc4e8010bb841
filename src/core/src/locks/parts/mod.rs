//! The lock table's state. Each part keeps its fields private, states its invariants in its module comment, and
//! asserts them in `check_invariants`. A part lends its records only for reading, and knows neither the table nor
//! another part.
//!
//! A method that needs a record panics on an unknown ID. The invariants in `table/invariants.rs` rule that out.

pub mod dismissals;
pub mod holders;
pub mod in_flight;
pub mod mailbox;
pub mod queues;
pub mod regrants;
pub mod requests;
pub mod sets;
