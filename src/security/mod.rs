//! Authentication, TLS and exclusive use of listening ports.

pub mod certificate;
pub mod files;
pub mod handshake;
pub mod port;
pub mod shared;
pub mod tls;
pub mod token;
