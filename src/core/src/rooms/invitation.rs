//! The token in an invitation's link, which a node signs and any gateway verifies.
//!
//! The token is lower-case hex, because mail clients drop punctuation from the end of a link. It encodes the
//! fields of [`Invitation`] in big-endian order, and then the first 16 bytes of their HMAC-SHA256. Later
//! releases must keep reading this format.

use bytes::Buf as _;
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;
use ticketing_protocol::extension::SigningKey;

const FIELD_BYTES: usize = 12;
const TAG_BYTES: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Invitation {
    /// A room numbers its invitations from 1.
    pub serial: u64,
    /// The link's expiry. It uses the wall clock, because the room clock of an idle room loses time in a
    /// restart.
    pub expires_unix_s: u32,
}

impl Invitation {
    /// The query parameter that has the token.
    pub const PARAMETER: &str = "ticketing_invite";
    /// An invited visitor's ID is this base plus the invitation's serial number. The base is so high that no
    /// number in the queue reaches it. It is well below 2^53, so JavaScript represents the IDs exactly.
    pub const VISITOR_BASE: u64 = 1_000_000_000_000_000;

    /// The value of `Ticketing-Visitor` for the invitation with this serial number.
    pub fn visitor_id(serial: u64) -> u64 {
        Self::VISITOR_BASE.saturating_add(serial)
    }

    pub fn sign(self, key: &SigningKey) -> String {
        let fields = [
            &self.serial.to_be_bytes()[..],
            &self.expires_unix_s.to_be_bytes(),
        ]
        .concat();
        let tag = mac(key, &fields).finalize().into_bytes();
        hex::encode([&fields, &tag[..TAG_BYTES]].concat())
    }

    /// Decodes a token if its signature is valid. The caller must check whether it has expired or is void.
    pub fn verify(token: &str, key: &SigningKey) -> Option<Self> {
        let bytes = decode(token)?;
        let (fields, tag) = bytes.split_at(FIELD_BYTES);
        mac(key, fields).verify_truncated_left(tag).ok()?;
        Some(Self::of_fields(fields))
    }

    /// Decodes a token that comes from the leader.
    pub fn unverified(token: &str) -> Option<Self> {
        Some(Self::of_fields(&decode(token)?))
    }

    fn of_fields(mut fields: &[u8]) -> Self {
        Self {
            serial: fields.get_u64(),
            expires_unix_s: fields.get_u32(),
        }
    }
}

fn decode(token: &str) -> Option<[u8; FIELD_BYTES + TAG_BYTES]> {
    let mut bytes = [0; FIELD_BYTES + TAG_BYTES];
    hex::decode_to_slice(token, &mut bytes).ok()?;
    (!token.contains(char::is_uppercase)).then_some(bytes)
}

/// Cookies are signed with the same key. The prefix "invitation" keeps a signature from being valid for both.
fn mac(key: &SigningKey, fields: &[u8]) -> Hmac<Sha256> {
    let mac = Hmac::<Sha256>::new_from_slice(&key.0).expect("HMAC takes a key of any length");
    mac.chain_update("invitation").chain_update(fields)
}
