//! The frame that tells a client its fencing domain and the nodes' addresses.

use super::{Fields, put};
use crate::frame::{BodyBounds, Malformed};
use crate::handshake::CLUSTER_ID_LEN;
use crate::limits::{ADDRESS_MAX_BYTES, TOPOLOGY_BODY_MAX, VOTERS_MAX};

/// `t`, from version 2: sent just before the reply to Hello, and on every change.
///
/// An address is `HOST:PORT` in at most [`ADDRESS_MAX_BYTES`] of visible ASCII, or empty if
/// unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    /// Identifies the fencing domain. A single node has one too.
    pub cluster_id: [u8; CLUSTER_ID_LEN],
    /// The log index of the membership that `addresses` describes.
    pub config_index: u64,
    /// The sender's advertised address. A replaced node's differs from that of its slot.
    pub own_address: String,
    /// The advertised address of each slot; none in single mode.
    pub addresses: Vec<String>,
}

impl Topology {
    pub(super) const OPCODE: u8 = b't';
    pub(super) const BOUNDS: BodyBounds = BodyBounds {
        min: CLUSTER_ID_LEN + 8 + 2,
        max: TOPOLOGY_BODY_MAX,
    };

    /// Appends the frame to `out`, without validating it.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut list = Vec::new();
        for address in [&self.own_address].into_iter().chain(&self.addresses) {
            list.extend((address.len() as u16).to_be_bytes());
            list.extend(address.bytes());
        }
        put(
            out,
            Self::OPCODE,
            [&self.cluster_id, &self.config_index.to_be_bytes(), &list],
        );
    }

    pub(super) fn parse(mut fields: Fields<'_>) -> Result<Self, Malformed> {
        let mut topology = Self {
            cluster_id: fields.bytes()?,
            config_index: fields.u64()?,
            own_address: address(&mut fields)?,
            addresses: Vec::new(),
        };
        while !fields.0.is_empty() {
            if topology.addresses.len() == usize::from(VOTERS_MAX) {
                return Err(Malformed::InvalidField("number of slots"));
            }
            topology.addresses.push(address(&mut fields)?);
        }
        Ok(topology)
    }
}

fn address(fields: &mut Fields<'_>) -> Result<String, Malformed> {
    let length = usize::from(u16::from_be_bytes(fields.bytes()?));
    let bytes = fields
        .0
        .split_off(..length)
        .filter(|it| length <= ADDRESS_MAX_BYTES && it.iter().all(u8::is_ascii_graphic));
    Ok(String::from_utf8_lossy(bytes.ok_or(Malformed::InvalidField("address"))?).into_owned())
}
