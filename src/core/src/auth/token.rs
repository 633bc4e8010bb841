//! Shared secrets.

use std::fmt;
use std::sync::Arc;

use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;
use subtle::ConstantTimeEq;
use ticketing_input::token;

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
#[derive(Clone, Eq)]
pub struct AuthToken {
    secret: Arc<[u8]>,
    /// The source without one final line feed, which a node of version 0.1 takes for the token.
    untrimmed: Arc<[u8]>,
}

impl AuthToken {
    /// The empty token, which stands for no token being configured.
    #[must_use]
    pub fn none() -> Self {
        Self::exactly(Arc::from([]))
    }

    /// Takes the token from the contents of a file or a variable.
    ///
    /// # Errors
    /// As [`token::parse`]. The message names `source`.
    pub fn new(bytes: &[u8], source: &str) -> Result<Self, String> {
        match token::parse(bytes) {
            Ok(secret) => Ok(Self {
                secret: secret.into(),
                untrimmed: bytes.strip_suffix(b"\n").unwrap_or(bytes).into(),
            }),
            Err(error) => Err(format!("the token in {source} {error}")),
        }
    }

    fn exactly(secret: Arc<[u8]>) -> Self {
        let untrimmed = Arc::clone(&secret);
        Self { secret, untrimmed }
    }

    /// The tokens with which a peer that has the same file may dial. A cluster whose file has CRLF or blanks needs
    /// the second one to upgrade from version 0.1 one node at a time.
    pub(crate) fn as_peers_read_it(&self) -> [Self; 2] {
        [self.clone(), Self::exactly(Arc::clone(&self.untrimmed))]
    }

    #[must_use]
    pub fn is_none(&self) -> bool {
        self.secret.is_empty()
    }

    /// Compares with `shown` in constant time. The empty token matches nothing.
    #[must_use]
    pub fn is(&self, shown: &[u8]) -> bool {
        !self.is_none() && bool::from(self.secret.ct_eq(shown))
    }

    /// An HMAC-SHA256 of `purpose`, which reveals neither the token nor any other derived value.
    #[must_use]
    pub fn derive(&self, purpose: &[u8]) -> [u8; 32] {
        let mac =
            Hmac::<Sha256>::new_from_slice(&self.secret).expect("HMAC takes keys of any length");
        mac.chain_update(purpose).finalize().into_bytes().into()
    }

    /// The secret itself.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.secret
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

impl PartialEq for AuthToken {
    fn eq(&self, other: &Self) -> bool {
        self.secret == other.secret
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
    fn equals_its_untidy_copy() {
        let [clean, copy] = ["0123456789abcdef", "\u{feff}0123456789abcdef \r\n\r\n"]
            .map(|text| AuthToken::new(text.as_bytes(), "a test").expect("long enough"));
        assert_eq!(clean, copy);
    }

    #[test]
    fn debug_output_is_redacted() {
        let token = AuthToken::new(b"very-secret-token", "a test").expect("long enough");
        assert!(!format!("{token:?}").contains("secret"));
    }
}
