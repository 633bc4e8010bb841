//! Authentication, TLS and exclusive use of listening ports.

pub mod auth_log;
pub mod capacity;
pub mod certificate;
pub mod credentials;
pub mod files;
pub mod handshake;
pub mod port;
pub(crate) mod rebinding;
pub mod shared;
pub mod sources;
pub mod tls;
pub mod token;
pub mod token_tls;
