//! The lock table's inputs and outputs, and their encodings.

pub mod command;
pub mod held_lock;
pub mod key_set;
pub mod outputs;
pub mod owner;
pub mod proposals;
pub mod refusal;
pub mod request;
pub mod stats;
