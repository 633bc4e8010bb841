//! Configuration errors.

use std::path::PathBuf;
use std::time::Duration;

use ticketing_input::address::AddressError;
use ticketing_input::token::TokenError;
use ticketing_protocol::limits::{CLIENT_NAME_MAX_BYTES, CLIENT_TOKEN_MIN_BYTES};

use crate::limits::{MAX_PENDING_MAX, SILENCE_TIMEOUT_MAX, SILENCE_TIMEOUT_MIN};

/// An invalid client configuration. Never contains a secret.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// Not `host:port`.
    #[error("expected host:port, but the address {address:?} {reason}")]
    Address {
        /// The address.
        address: String,
        /// Why it is invalid.
        reason: &'static str,
    },
    /// The number of cluster addresses is out of range.
    #[error("got {0} addresses, but a cluster needs 1 to {max}", max = crate::limits::SEEDS_MAX)]
    AddressCount(usize),
    /// The same address is listed twice.
    #[error("address {0:?} is listed twice")]
    SameAddress(String),
    /// The configured cluster fingerprint is not 64 hex digits.
    #[error(
        "the identity fingerprint is not 64 hex digits: `ticketing cluster fingerprint` prints it"
    )]
    Fingerprint,
    /// A token that is too short.
    #[error("the client token has {bytes} bytes: at least {CLIENT_TOKEN_MIN_BYTES} are needed")]
    TokenTooShort {
        /// The token's length.
        bytes: usize,
    },
    /// A token that was saved as UTF-16.
    #[error("the client token {}", TokenError::Utf16)]
    TokenUtf16,
    /// No client token was set, but a non-loopback address requires one.
    #[error("no client token, and {address:?} is not a loopback address: set the token")]
    TokenMissing {
        /// The address.
        address: String,
    },
    /// A file that cannot be read.
    #[error("{}: {error}", .path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        error: std::io::Error,
    },
    /// A CA file without a usable certificate.
    #[error("CA file {}: {reason}", .path.display())]
    CaFile {
        /// The file.
        path: PathBuf,
        /// Why it is unusable.
        reason: String,
    },
    /// TLS cannot be set up.
    #[error("TLS: {0}")]
    Tls(String),
    /// An invalid TLS server name.
    #[error(
        "{0:?} is neither a DNS name nor an IP address, so no certificate can be checked against it"
    )]
    ServerName(String),
    /// `max_pending` is out of range.
    #[error("max_pending is {0}, but must be 1 to {MAX_PENDING_MAX}")]
    MaxPending(usize),
    /// A file that is not a valid `client.toml`.
    #[error("{}, line {line}: {reason}", .path.display())]
    Syntax {
        /// The file.
        path: PathBuf,
        /// The line number, from 1.
        line: usize,
        /// The parser's message.
        reason: String,
    },
    /// A setting in a `client.toml` whose value cannot be right.
    #[error("{}: {reason}", .path.display())]
    Setting {
        /// The file.
        path: PathBuf,
        /// The setting, and a remedy.
        reason: String,
    },
    /// There is no cluster fingerprint, but several addresses.
    #[error(
        "{0} addresses but no identity; set `identity` (or --identity) to the output of \
         `ticketing cluster fingerprint`, or give one address for a single server"
    )]
    IdentityMissing(usize),
    /// An invalid client name.
    #[error("the client name must be at most {CLIENT_NAME_MAX_BYTES} bytes of printable ASCII")]
    Name,
    /// `silence_timeout` is out of range.
    #[error(
        "silence_timeout is {0:?}, but must be {SILENCE_TIMEOUT_MIN:?} to {SILENCE_TIMEOUT_MAX:?}"
    )]
    SilenceTimeout(Duration),
    /// The operating system's random source failed.
    #[error("cannot generate a client id: {0}")]
    Random(String),
    /// There is no tokio runtime for the client's background tasks.
    #[error("connect() must be called inside a tokio runtime, or after own_thread(true)")]
    NoRuntime,
    /// The operating system refused the client its own thread.
    #[error("cannot start the client's thread: {0}")]
    Thread(std::io::Error),
}

#[doc(hidden)]
impl From<AddressError> for ConfigError {
    fn from(error: AddressError) -> Self {
        Self::Address {
            address: error.shown,
            reason: error.reason,
        }
    }
}

#[doc(hidden)]
impl From<TokenError> for ConfigError {
    fn from(error: TokenError) -> Self {
        match error {
            TokenError::TooShort { bytes } => Self::TokenTooShort { bytes },
            TokenError::Utf16 => Self::TokenUtf16,
        }
    }
}
