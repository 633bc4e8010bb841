//! Shared secrets.

use std::fmt;
use std::sync::Arc;

use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;
use subtle::ConstantTimeEq;
use ticketing_protocol::limits::CLIENT_TOKEN_MIN_BYTES;

/// Environment variable for the client token. Takes precedence over a file.
pub const CLIENT_TOKEN_VARIABLE: &str = "TICKETING_CLIENT_TOKEN";

/// Environment variable for the token of the credential `gateway`. Takes precedence over a file.
pub const GATEWAY_CLIENT_TOKEN_VARIABLE: &str = "TICKETING_GATEWAY_CLIENT_TOKEN";

/// Environment variable for the admin token. Takes precedence over a file.
pub const ADMIN_TOKEN_VARIABLE: &str = "TICKETING_ADMIN_TOKEN";

/// Environment variable for the read-only token. Takes precedence over a file.
pub const READ_TOKEN_VARIABLE: &str = "TICKETING_READ_TOKEN";

/// Environment variable for the peer token. Takes precedence over a file.
pub const PEER_TOKEN_VARIABLE: &str = "TICKETING_PEER_TOKEN";

/// A secret whose `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq)]
pub struct AuthToken(Arc<[u8]>);

impl AuthToken {
    /// The empty token, which stands for no token being configured.
    #[must_use]
    pub fn none() -> Self {
        Self(Arc::from([]))
    }

    /// Creates a token, ignoring one trailing newline.
    ///
    /// # Errors
    /// It is shorter than [`CLIENT_TOKEN_MIN_BYTES`]. The message names `source`.
    pub fn new(bytes: &[u8], source: &str) -> Result<Self, String> {
        let bytes = bytes.strip_suffix(b"\n").unwrap_or(bytes);
        if bytes.len() < CLIENT_TOKEN_MIN_BYTES {
            return Err(format!(
                "the token in {source} has {} bytes; make it at least {CLIENT_TOKEN_MIN_BYTES} \
                 (for example: head -c 32 /dev/urandom | base64)",
                bytes.len()
            ));
        }
        Ok(Self(Arc::from(bytes)))
    }

    #[must_use]
    pub fn is_none(&self) -> bool {
        self.0.is_empty()
    }

    /// Compares with `shown` in constant time. The empty token matches nothing.
    #[must_use]
    pub fn is(&self, shown: &[u8]) -> bool {
        !self.is_none() && bool::from(self.0.ct_eq(shown))
    }

    /// An HMAC-SHA256 of `purpose`, which reveals neither the token nor any other derived value.
    #[must_use]
    pub fn derive(&self, purpose: &[u8]) -> [u8; 32] {
        let mac = Hmac::<Sha256>::new_from_slice(&self.0).expect("HMAC takes keys of any length");
        mac.chain_update(purpose).finalize().into_bytes().into()
    }

    /// The secret itself.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// The accepted tokens: the current one and, during rotation, the previous one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthTokens {
    /// The preferred token.
    pub current: AuthToken,
    /// The token being phased out.
    pub previous: Option<AuthToken>,
}

impl AuthTokens {
    /// A current token without a previous one.
    #[must_use]
    pub fn one(current: AuthToken) -> Self {
        Self {
            current,
            previous: None,
        }
    }

    /// Iterates over the tokens, the current one first.
    pub fn iter(&self) -> impl Iterator<Item = &AuthToken> {
        [&self.current].into_iter().chain(&self.previous)
    }
}

impl fmt::Debug for AuthToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_none() {
            "Token(none)"
        } else {
            "Token(hidden)"
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requires_sixteen_bytes() {
        assert!(AuthToken::new(&[b'x'; 16], "a test").is_ok());
        let short =
            AuthToken::new(&[b'x'; 15], "a test").expect_err("a 15-byte token should be rejected");
        assert!(short.contains("15 bytes") && short.contains("at least 16"));
    }

    #[test]
    fn strips_one_trailing_newline() {
        let one = AuthToken::new(b"0123456789abcdef\n", "a test").expect("long enough");
        assert_eq!(one.bytes(), b"0123456789abcdef");
        let two = AuthToken::new(b"0123456789abcdef\n\n", "a test").expect("long enough");
        assert_eq!(two.bytes(), b"0123456789abcdef\n");
    }

    #[test]
    fn debug_output_is_redacted() {
        let token = AuthToken::new(b"very-secret-token", "a test").expect("long enough");
        assert!(!format!("{token:?}").contains("secret"));
    }
}
