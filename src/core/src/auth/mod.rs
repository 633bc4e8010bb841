//! The secrets and credentials with which clients and peers authenticate.

pub mod credentials;
pub mod shared;
pub mod sources;
pub mod token;
