//! Authentication, TLS and exclusive use of listening ports.

pub mod auth_log;
pub mod capacity;
pub mod certificate;
pub mod files;
pub mod handshake;
pub mod port;
pub mod rebinding;
pub mod renewal;
pub mod tls;
pub mod token_tls;
