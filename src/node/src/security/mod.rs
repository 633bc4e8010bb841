//! Authentication, TLS and exclusive use of listening ports.

pub mod capacity;
pub mod handshake;
pub mod port;
pub mod stream;
pub mod tls_session;
pub mod token_tls;
