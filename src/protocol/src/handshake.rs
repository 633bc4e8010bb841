//! The client handshake: the first 61 bytes of a connection.
//!
//! The server sends a [`ServerHello`] with a fresh nonce. The client replies with [`client_auth`],
//! an HMAC keyed with the shared token, so the token is never sent and the reply cannot be
//! replayed. The server then sends [`ACCEPTED`] or [`REFUSED`].

use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use crate::limits::{SLOT_MAX, SLOT_UNKNOWN};

/// Size of a server hello, in bytes.
pub const HELLO_LEN: usize = 28;
/// Size of the client's HMAC, in bytes.
pub const AUTH_LEN: usize = 32;
pub const NONCE_LEN: usize = 16;
/// Size of an identity fingerprint, in bytes.
pub const FINGERPRINT_LEN: usize = 32;
pub const CLUSTER_ID_LEN: usize = 16;
/// The wire version in the hello and in the HMAC.
pub const WIRE_VERSION: u16 = 3;

/// Authentication succeeded; frames follow.
pub const ACCEPTED: u8 = 1;
/// Authentication failed. Clients stop using the address permanently, so send this only for a wrong
/// HMAC.
pub const REFUSED: u8 = 0;

/// An empty ClientHello, with which a client finds out why a server is silent. It is shorter than an
/// HMAC, so a server without TLS logs no refusal.
pub const TLS_PROBE: [u8; 9] = [22, 3, 1, 0, 4, 1, 0, 0, 0];
/// A TLS record with the fatal alert `unrecognized_name`: an admin port's reply to [`TLS_PROBE`].
pub const UNRECOGNIZED_NAME: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];

const MAGIC: [u8; 8] = *b"TCKCLI3\0";
const AUTH_DOMAIN: [u8; 16] = *b"TCK/CLIENT/AUTH3";
const SINGLE_IDENTITY: &[u8] = b"ticketing/single/v3";
const CLUSTER_IDENTITY: &[u8] = b"ticketing/cluster/v3";

const _: () = assert!(MAGIC.len() + 2 + 1 + 1 + NONCE_LEN == HELLO_LEN);

/// Whether a server runs alone or in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mode {
    Single,
    /// A member of a cluster of 3 or 5.
    Cluster,
}

impl Mode {
    /// The wire encoding.
    pub const fn to_byte(self) -> u8 {
        match self {
            Mode::Single => 0,
            Mode::Cluster => 1,
        }
    }
}

/// The server's first message on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerHello {
    /// Single or cluster.
    pub mode: Mode,
    /// The server's position in the clients' address list: 0 to [`SLOT_MAX`] in a cluster,
    /// [`SLOT_UNKNOWN`] in single mode.
    pub slot: u8,
    /// A random value, unique to this connection.
    pub nonce: [u8; NONCE_LEN],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    /// Not a Ticketing client port.
    #[error("the peer does not speak Ticketing's client protocol: check address, port and TLS")]
    Magic,
    #[error("the server uses wire version {0}, but this client requires {WIRE_VERSION}")]
    Version(u16),
    #[error("hello with unknown mode {0}")]
    Mode(u8),
    /// The server's position in the address list (slot) is invalid for its mode, single or cluster.
    #[error("hello with slot {slot}, which is invalid for the server's mode")]
    Slot {
        mode: Mode,
        /// The node's position in the clients' address list.
        slot: u8,
    },
}

impl ServerHello {
    /// The hello of a server in single mode.
    pub const fn single(nonce: [u8; NONCE_LEN]) -> ServerHello {
        ServerHello {
            mode: Mode::Single,
            slot: SLOT_UNKNOWN,
            nonce,
        }
    }

    /// Encodes the hello.
    ///
    /// # Panics
    /// If the slot is invalid for the mode.
    pub fn encode(&self) -> [u8; HELLO_LEN] {
        assert!(
            self.slot_is_valid(),
            "invalid slot {} in {:?} mode",
            self.slot,
            self.mode
        );
        let mut out = [0; HELLO_LEN];
        out[..8].copy_from_slice(&MAGIC);
        out[8..10].copy_from_slice(&WIRE_VERSION.to_be_bytes());
        out[10] = self.mode.to_byte();
        out[11] = self.slot;
        out[12..].copy_from_slice(&self.nonce);
        out
    }

    /// Parses a server hello.
    ///
    /// # Errors
    /// The first invalid field.
    pub fn parse(bytes: &[u8; HELLO_LEN]) -> Result<ServerHello, HelloError> {
        let (magic, mode, slot) = (&bytes[..8], bytes[10], bytes[11]);
        if *magic != MAGIC {
            return Err(HelloError::Magic);
        }
        let version = u16::from_be_bytes([bytes[8], bytes[9]]);
        if version != WIRE_VERSION {
            return Err(HelloError::Version(version));
        }
        let mode = match mode {
            0 => Mode::Single,
            1 => Mode::Cluster,
            other => return Err(HelloError::Mode(other)),
        };
        let mut nonce = [0; NONCE_LEN];
        nonce.copy_from_slice(&bytes[HELLO_LEN - NONCE_LEN..]);
        let hello = ServerHello { mode, slot, nonce };
        if !hello.slot_is_valid() {
            return Err(HelloError::Slot { mode, slot });
        }
        Ok(hello)
    }

    fn slot_is_valid(&self) -> bool {
        match self.mode {
            Mode::Single => self.slot == SLOT_UNKNOWN,
            Mode::Cluster => self.slot <= SLOT_MAX,
        }
    }
}

/// The identity fingerprint of every server in single mode.
pub fn single_fingerprint() -> [u8; FINGERPRINT_LEN] {
    Sha256::digest(SINGLE_IDENTITY).into()
}

/// A cluster's identity fingerprint, which clients are configured with.
pub fn cluster_fingerprint(cluster_id: &[u8; CLUSTER_ID_LEN]) -> [u8; FINGERPRINT_LEN] {
    let mut hash = Sha256::new();
    hash.update(CLUSTER_IDENTITY);
    hash.update(cluster_id);
    hash.finalize().into()
}

/// Computes the client's HMAC reply to `hello`.
///
/// Servers accept an empty token only on loopback.
pub fn client_auth(
    token: &[u8],
    fingerprint: &[u8; FINGERPRINT_LEN],
    hello: &ServerHello,
) -> [u8; AUTH_LEN] {
    let mut mac =
        Hmac::<Sha256>::new_from_slice(token).expect("HMAC should accept a key of any length");
    mac.update(&AUTH_DOMAIN);
    mac.update(&WIRE_VERSION.to_be_bytes());
    mac.update(&[hello.mode.to_byte()]);
    mac.update(fingerprint);
    mac.update(&[hello.slot]);
    mac.update(&hello.nonce);
    mac.finalize().into_bytes().into()
}

/// Verifies the client's HMAC in constant time.
pub fn verify_client_auth(
    token: &[u8],
    fingerprint: &[u8; FINGERPRINT_LEN],
    hello: &ServerHello,
    auth: &[u8; AUTH_LEN],
) -> bool {
    client_auth(token, fingerprint, hello).ct_eq(auth).into()
}
