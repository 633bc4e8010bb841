//! Resistance to replay, downgrade and man-in-the-middle attacks, and to leaking secrets.

mod admin_access;
mod admin_port;
mod certificates;
mod cleartext;
mod client_port;
mod core_dump;
mod credentials;
mod escaping;
mod gateway_credentials;
mod generated_files;
mod listening;
mod misplaced;
mod mitm;
pub mod peer_port;
mod redaction;
mod replacement;
mod room_secrets;
mod squatter;
mod tls;
pub mod wire;
