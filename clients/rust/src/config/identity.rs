//! The identities of clusters and single servers.

use std::fmt;
use std::str::FromStr;

use ticketing_protocol::handshake::FINGERPRINT_LEN;

use super::ConfigError;

/// The identity fingerprint of a cluster: 32 bytes, written as 64 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fingerprint([u8; FINGERPRINT_LEN]);

impl Fingerprint {
    /// The bytes.
    pub const fn bytes(&self) -> &[u8; FINGERPRINT_LEN] {
        &self.0
    }
}

impl From<[u8; FINGERPRINT_LEN]> for Fingerprint {
    fn from(bytes: [u8; FINGERPRINT_LEN]) -> Self {
        Self(bytes)
    }
}

impl FromStr for Fingerprint {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let mut bytes = [0; FINGERPRINT_LEN];
        let (pairs, rest) = text.trim().as_bytes().as_chunks::<2>();
        if pairs.len() != FINGERPRINT_LEN || !rest.is_empty() {
            return Err(ConfigError::Fingerprint);
        }
        for (byte, &[high, low]) in bytes.iter_mut().zip(pairs) {
            let digit = |digit: u8| char::from(digit).to_digit(16).map(|digit| digit as u8);
            let (Some(high), Some(low)) = (digit(high), digit(low)) else {
                return Err(ConfigError::Fingerprint);
            };
            *byte = high << 4 | low;
        }
        Ok(Self(bytes))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The issuer of fencing tokens. Tokens are comparable only within one domain.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Domain {
    /// A single server, identified by the random ID of its data directory.
    Single(u128),
    /// A cluster, identified by its fingerprint.
    Cluster(Fingerprint),
}

impl fmt::Display for Domain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Single(id) => write!(f, "single:{id:032x}"),
            Self::Cluster(fingerprint) => write!(f, "cluster:{fingerprint}"),
        }
    }
}
