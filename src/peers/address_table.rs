//! The table of peer addresses.
//!
//! Raft configurations contain no addresses. Instead each node gossips its own address and those of
//! its connected peers. A wrong address is harmless, because the handshake verifies the peer's
//! identity.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::rc::Rc;

use serde::{Deserialize, Serialize};
use ticketing_protocol::peer::{Address, Addresses, AddressesBuffer, Body, Frame};
use ticketing_raftlog::NodeId;
use ticketing_raftlog::raft::Config;

use crate::limits::{PEER_ADDRESSES_KEPT, PEER_OUTPUT_BYTES};
use crate::runtime::{self, spawn_local};

use super::connection::Connection;
use super::{Inner, dialer};

/// File name in the data directory.
const FILE: &str = "peer-addresses.json";

#[derive(Debug, Default)]
pub(super) struct Book {
    places: BTreeMap<NodeId, SocketAddr>,
}

#[derive(Serialize, Deserialize)]
struct Kept {
    node_id: String,
    address: SocketAddr,
}

impl Book {
    /// Loads the saved table. Logs a warning and returns an empty one if it is unreadable.
    pub(super) fn load(folder: &Path) -> Self {
        let path = folder.join(FILE);
        let read =
            fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice::<Vec<Kept>>(&bytes)?));
        let kept = match read {
            Ok(kept) => kept,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                tracing::warn!(
                    "{}: {error}; falling back to the configured peer addresses",
                    path.display()
                );
                Vec::new()
            }
        };
        let place = |kept: Kept| Some((NodeId::parse(&kept.node_id)?, kept.address));
        Self {
            places: kept
                .into_iter()
                .filter_map(place)
                .take(PEER_ADDRESSES_KEPT)
                .collect(),
        }
    }

    /// Replaces the saved table atomically. Blocks.
    fn save(folder: &Path, kept: &[Kept]) -> io::Result<()> {
        let unfinished = folder.join(format!("{FILE}.new"));
        let mut file = File::create(&unfinished)?;
        file.write_all(&serde_json::to_vec_pretty(kept)?)?;
        file.sync_all()?;
        fs::rename(&unfinished, folder.join(FILE))?;
        File::open(folder)?.sync_all()
    }

    /// Records an address and returns whether the table changed. A full table first evicts
    /// non-members.
    pub(super) fn note(&mut self, config: &Config, node: NodeId, address: SocketAddr) -> bool {
        if self.places.get(&node) == Some(&address) {
            return false;
        }
        if self.places.len() >= PEER_ADDRESSES_KEPT && !self.places.contains_key(&node) {
            self.places.retain(|&known, _| config.is_member(known));
        }
        if self.places.len() >= PEER_ADDRESSES_KEPT && !self.places.contains_key(&node) {
            return false;
        }
        self.places.insert(node, address);
        true
    }

    pub(super) fn of(&self, node: NodeId) -> Option<SocketAddr> {
        self.places.get(&node).copied()
    }

    fn kept(&self) -> Vec<Kept> {
        let kept = |(node, &address): (&NodeId, _)| Kept {
            node_id: node.to_string(),
            address,
        };
        self.places.iter().map(kept).collect()
    }
}

impl Inner {
    /// Members' addresses to dial in addition to the configured ones.
    pub(super) fn wanted(&self) -> Vec<SocketAddr> {
        let own = self.setup.node_id;
        let members = self.known.config.members().filter(|&node| node != own);
        members
            .filter_map(|node| self.book.of(node))
            .filter(|address| !self.setup.dial.contains(address))
            .collect()
    }

    /// Sends this node's address and those of its connected peers.
    pub(super) fn tell_addresses(&self, connection: &Connection) {
        let mut listed = AddressesBuffer::default();
        listed.push(self.setup.node_id.0, on_wire(self.setup.listen));
        for (&node, state) in &self.nodes {
            // Forward only addresses announced by their owner. Second-hand ones could circulate
            // forever.
            let told = state.connections.iter().any(|c| c.told_address.get());
            if let Some(address) = self
                .book
                .of(node)
                .filter(|_| told && node != connection.node)
                && !listed.push(node.0, on_wire(address))
            {
                break;
            }
        }
        let frame = Frame {
            term: self.known.term.0,
            body: Body::Addresses(listed.addresses()),
        };
        connection.write(PEER_OUTPUT_BYTES, |out| frame.encode(out));
    }
}

/// Handles an Addresses frame.
pub(super) fn told(inner: &Rc<RefCell<Inner>>, connection: &Connection, addresses: Addresses<'_>) {
    let own = inner.borrow().setup.node_id;
    let mut news = false;
    for (node, address) in addresses.iter() {
        let (node, address) = (NodeId(node), from_wire(address));
        let mut inner = inner.borrow_mut();
        let config = inner.known.config;
        if node == connection.node {
            let address = match address.ip().is_unspecified() {
                // The peer listens on a wildcard, so use the connection's remote IP.
                true => connection
                    .remote_ip
                    .map(|ip| SocketAddr::new(ip, address.port())),
                false => Some(address),
            };
            if let Some(address) = address {
                let first = !connection.told_address.replace(true);
                news |= inner.book.note(&config, node, address) || first;
            }
        } else if node != own && !inner.is_told(node) && !address.ip().is_unspecified() {
            news |= inner.book.note(&config, node, address);
        }
    }
    if news {
        for (node, state) in &inner.borrow().nodes {
            if let Some(sending) = state.sending().filter(|_| *node != connection.node) {
                inner.borrow().tell_addresses(sending);
            }
        }
        changed(inner);
    }
}

/// Dials new addresses and saves the table in the background.
pub(super) fn changed(inner: &Rc<RefCell<Inner>>) {
    dial_wanted(inner);
    inner.borrow_mut().book_unsaved = true;
    if std::mem::replace(&mut inner.borrow_mut().book_saving, true) {
        return;
    }
    let inner = Rc::clone(inner);
    spawn_local(async move {
        while std::mem::replace(&mut inner.borrow_mut().book_unsaved, false) {
            let kept = inner.borrow().book.kept();
            let folder = inner.borrow().setup.folder.clone();
            let saved = runtime::blocking(move || Book::save(&folder, &kept)).await;
            if let Err(error) = saved {
                tracing::warn!(
                    "cannot save {FILE}: {error}; after a restart this node may only know the \
                     configured peer addresses"
                );
            }
        }
        inner.borrow_mut().book_saving = false;
    });
}

/// Starts a dial task for each member address that lacks one.
pub(super) fn dial_wanted(inner: &Rc<RefCell<Inner>>) {
    let wanted = inner.borrow().wanted();
    for address in wanted {
        if inner.borrow_mut().dialled.insert(address) {
            spawn_local(dialer::dial(Rc::clone(inner), address));
        }
    }
}

fn on_wire(address: SocketAddr) -> Address {
    let ip = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    Address {
        ip: ip.octets(),
        port: address.port(),
    }
}

fn from_wire(address: Address) -> SocketAddr {
    SocketAddr::new(Ipv6Addr::from(address.ip).to_canonical(), address.port)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: usize) -> NodeId {
        NodeId([number as u8 + 1; 16])
    }

    fn address(number: usize) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 6_000 + number as u16))
    }

    #[test]
    fn ipv4_and_ipv6_round_trip() {
        for text in [
            "10.0.0.1:6225",
            "[2001:db8::1]:1",
            "0.0.0.0:6225",
            "[::]:65535",
        ] {
            let address: SocketAddr = text.parse().expect("an address");
            assert_eq!(from_wire(on_wire(address)), address);
        }
    }

    #[test]
    fn reloads_saved_table_and_ignores_a_damaged_one() {
        let folder = tempfile::tempdir().expect("temp dir");
        assert!(Book::load(folder.path()).places.is_empty());
        let mut book = Book::default();
        assert!(book.note(&Config::unknown(), node(0), address(0)));
        assert!(!book.note(&Config::unknown(), node(0), address(0)));
        assert!(book.note(&Config::unknown(), node(0), address(1)));
        Book::save(folder.path(), &book.kept()).expect("saved");
        let read = Book::load(folder.path());
        assert_eq!(read.places, BTreeMap::from([(node(0), address(1))]));
        for damaged in [
            "",
            "[{]",
            "[{\"node_id\":\"x\",\"address\":\"127.0.0.1:1\"}]",
        ] {
            fs::write(folder.path().join(FILE), damaged).expect("written");
            assert!(Book::load(folder.path()).places.is_empty(), "{damaged}");
        }
    }

    #[test]
    fn full_table_evicts_non_members() {
        let members = [node(0), node(1), node(2)];
        let config = Config::new(&members, &[]).expect("three voters");
        let mut book = Book::default();
        for number in 0..PEER_ADDRESSES_KEPT {
            assert!(book.note(&config, node(number), address(number)));
        }
        let newcomer = PEER_ADDRESSES_KEPT;
        assert!(book.note(&config, node(newcomer), address(newcomer)));
        assert_eq!(book.places.len(), members.len() + 1);
        assert_eq!(book.of(node(newcomer)), Some(address(newcomer)));
        for (number, &member) in members.iter().enumerate() {
            assert_eq!(book.of(member), Some(address(number)));
        }
    }
}
