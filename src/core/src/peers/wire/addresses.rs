//! The list of peer addresses that nodes exchange.

use ticketing_protocol::limits::ADDRESS_MAX_BYTES;

use super::fields::Reader;

/// Maximum nodes in an address list: 5 voters, 1 incoming voter and 4 learners.
pub(super) const LISTED_NODES_MAX: usize = 10;

/// An encoded list of up to 10 entries. Layout of each: node id, peer address,
/// client address. An address is a length u16 and `HOST:PORT` in UTF-8.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses<'a>(&'a [u8]);

/// A builder for [`Addresses`].
#[derive(Clone, Debug, Default)]
pub struct AddressesBuffer(Vec<u8>);

impl AddressesBuffer {
    /// Adds a node; `false` if the list is full, or an address is empty or too long.
    pub fn push(&mut self, node_id: [u8; 16], addresses: [&str; 2]) -> bool {
        if self.addresses().iter().count() == LISTED_NODES_MAX
            || !addresses.into_iter().all(has_valid_length)
        {
            return false;
        }
        self.0.extend_from_slice(&node_id);
        for address in addresses {
            self.0
                .extend_from_slice(&(address.len() as u16).to_le_bytes());
            self.0.extend_from_slice(address.as_bytes());
        }
        true
    }

    /// Borrows the encoded list.
    #[must_use]
    pub fn addresses(&self) -> Addresses<'_> {
        Addresses(&self.0)
    }
}

impl<'a> Addresses<'a> {
    pub(super) fn read(reader: &mut Reader<'a>) -> Option<Self> {
        let bytes = reader.0;
        for _ in 0..LISTED_NODES_MAX {
            if !reader.0.is_empty() {
                read_entry(reader)?;
            }
        }
        reader.0.is_empty().then_some(Self(bytes))
    }

    pub(super) fn bytes(&self) -> &'a [u8] {
        self.0
    }

    /// Each node with its peer and client addresses. The caller must validate their syntax.
    pub fn iter(&self) -> impl Iterator<Item = ([u8; 16], [&'a str; 2])> + use<'a> {
        let mut reader = Reader(self.0);
        std::iter::from_fn(move || read_entry(&mut reader))
    }
}

fn read_entry<'a>(reader: &mut Reader<'a>) -> Option<([u8; 16], [&'a str; 2])> {
    Some((
        reader.array()?,
        [read_address(reader)?, read_address(reader)?],
    ))
}

fn read_address<'a>(reader: &mut Reader<'a>) -> Option<&'a str> {
    let length = u16::from_le_bytes(reader.array()?);
    let address = str::from_utf8(reader.bytes(length.into())?).ok()?;
    has_valid_length(address).then_some(address)
}

fn has_valid_length(address: &str) -> bool {
    (1..=ADDRESS_MAX_BYTES).contains(&address.len())
}
