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

use crate::limits::{PEER_ADDRESSES_MAX, PEER_OUTPUT_BYTES};
use crate::runtime::{self, spawn_local};

use super::connection::Connection;
use super::{Inner, dialer};

/// File name in the data directory.
const FILE: &str = "peer-addresses.json";

#[derive(Debug, Default)]
pub(super) struct AddressTable {
    entries: BTreeMap<NodeId, SocketAddr>,
}

#[derive(Serialize, Deserialize)]
struct SavedAddress {
    node_id: String,
    address: SocketAddr,
}

impl AddressTable {
    /// Loads the saved table. Logs a warning and returns an empty one if it is unreadable.
    pub(super) fn load(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let read = fs::read(&path)
            .and_then(|bytes| Ok(serde_json::from_slice::<Vec<SavedAddress>>(&bytes)?));
        let to_save = match read {
            Ok(to_save) => to_save,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                tracing::warn!(
                    "{}: {error}; falling back to the configured peer addresses",
                    path.display()
                );
                Vec::new()
            }
        };
        let entry =
            |to_save: SavedAddress| Some((NodeId::parse(&to_save.node_id)?, to_save.address));
        Self {
            entries: to_save
                .into_iter()
                .filter_map(entry)
                .take(PEER_ADDRESSES_MAX)
                .collect(),
        }
    }

    /// Replaces the saved table atomically. Blocks.
    fn save(data_dir: &Path, to_save: &[SavedAddress]) -> io::Result<()> {
        let unfinished = data_dir.join(format!("{FILE}.new"));
        let mut file = File::create(&unfinished)?;
        file.write_all(&serde_json::to_vec_pretty(to_save)?)?;
        file.sync_all()?;
        fs::rename(&unfinished, data_dir.join(FILE))?;
        File::open(data_dir)?.sync_all()
    }

    /// Records an address and returns whether the table changed. If the table is full, nodes that
    /// are not cluster members are evicted.
    pub(super) fn insert(&mut self, config: &Config, node: NodeId, address: SocketAddr) -> bool {
        if self.entries.get(&node) == Some(&address) {
            return false;
        }
        if self.entries.len() >= PEER_ADDRESSES_MAX && !self.entries.contains_key(&node) {
            self.entries.retain(|&known, _| config.is_member(known));
        }
        if self.entries.len() >= PEER_ADDRESSES_MAX && !self.entries.contains_key(&node) {
            return false;
        }
        self.entries.insert(node, address);
        true
    }

    pub(super) fn of(&self, node: NodeId) -> Option<SocketAddr> {
        self.entries.get(&node).copied()
    }

    fn to_save(&self) -> Vec<SavedAddress> {
        let to_save = |(node, &address): (&NodeId, _)| SavedAddress {
            node_id: node.to_string(),
            address,
        };
        self.entries.iter().map(to_save).collect()
    }
}

impl Inner {
    /// Members' addresses to dial in addition to the configured ones.
    pub(super) fn wanted(&self) -> Vec<SocketAddr> {
        let own = self.setup.node_id;
        let members = self.known.config.members().filter(|&node| node != own);
        members
            .filter_map(|node| self.addresses.of(node))
            .filter(|address| !self.setup.dial.contains(address))
            .collect()
    }

    /// Sends this node's address and those of its connected peers.
    pub(super) fn send_addresses(&self, connection: &Connection) {
        let mut listed = AddressesBuffer::default();
        listed.push(self.setup.node_id.0, on_wire(self.setup.listen));
        for (&node, state) in &self.nodes {
            // Gossip a node's address only if that node announced it to us directly. Otherwise
            // stale addresses could circulate forever.
            let announced = state.connections.iter().any(|c| c.announced_address.get());
            if let Some(address) = self
                .addresses
                .of(node)
                .filter(|_| announced && node != connection.node)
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
pub(super) fn announced(
    inner: &Rc<RefCell<Inner>>,
    connection: &Connection,
    addresses: Addresses<'_>,
) {
    let own = inner.borrow().setup.node_id;
    let mut updated = false;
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
                let first = !connection.announced_address.replace(true);
                updated |= inner.addresses.insert(&config, node, address) || first;
            }
        } else if node != own && !inner.has_announced(node) && !address.ip().is_unspecified() {
            updated |= inner.addresses.insert(&config, node, address);
        }
    }
    if updated {
        for (node, state) in &inner.borrow().nodes {
            if let Some(sending) = state.sending().filter(|_| *node != connection.node) {
                inner.borrow().send_addresses(sending);
            }
        }
        changed(inner);
    }
}

/// Handles a change to the peer address table: connects to new addresses and saves the table in the
/// background.
pub(super) fn changed(inner: &Rc<RefCell<Inner>>) {
    dial_wanted(inner);
    inner.borrow_mut().addresses_dirty = true;
    if std::mem::replace(&mut inner.borrow_mut().addresses_saving, true) {
        return;
    }
    let inner = Rc::clone(inner);
    spawn_local(async move {
        while std::mem::replace(&mut inner.borrow_mut().addresses_dirty, false) {
            let to_save = inner.borrow().addresses.to_save();
            let data_dir = inner.borrow().setup.data_dir.clone();
            let saved = runtime::blocking(move || AddressTable::save(&data_dir, &to_save)).await;
            if let Err(error) = saved {
                tracing::warn!(
                    "cannot save {FILE}: {error}; after a restart this node may only know the \
                     configured peer addresses"
                );
            }
        }
        inner.borrow_mut().addresses_saving = false;
    });
}

/// Starts a dial task for each member address that lacks one.
pub(super) fn dial_wanted(inner: &Rc<RefCell<Inner>>) {
    let wanted = inner.borrow().wanted();
    for address in wanted {
        if inner.borrow_mut().dialed.insert(address) {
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
        let data_dir = tempfile::tempdir().expect("temp dir");
        assert!(AddressTable::load(data_dir.path()).entries.is_empty());
        let mut addresses = AddressTable::default();
        assert!(addresses.insert(&Config::unknown(), node(0), address(0)));
        assert!(!addresses.insert(&Config::unknown(), node(0), address(0)));
        assert!(addresses.insert(&Config::unknown(), node(0), address(1)));
        AddressTable::save(data_dir.path(), &addresses.to_save()).expect("saved");
        let read = AddressTable::load(data_dir.path());
        assert_eq!(read.entries, BTreeMap::from([(node(0), address(1))]));
        for damaged in [
            "",
            "[{]",
            "[{\"node_id\":\"x\",\"address\":\"127.0.0.1:1\"}]",
        ] {
            fs::write(data_dir.path().join(FILE), damaged).expect("written");
            assert!(
                AddressTable::load(data_dir.path()).entries.is_empty(),
                "{damaged}"
            );
        }
    }

    #[test]
    fn full_table_evicts_non_members() {
        let members = [node(0), node(1), node(2)];
        let config = Config::new(&members, &[]).expect("three voters");
        let mut addresses = AddressTable::default();
        for number in 0..PEER_ADDRESSES_MAX {
            assert!(addresses.insert(&config, node(number), address(number)));
        }
        let newcomer = PEER_ADDRESSES_MAX;
        assert!(addresses.insert(&config, node(newcomer), address(newcomer)));
        assert_eq!(addresses.entries.len(), members.len() + 1);
        assert_eq!(addresses.of(node(newcomer)), Some(address(newcomer)));
        for (number, &member) in members.iter().enumerate() {
            assert_eq!(addresses.of(member), Some(address(number)));
        }
    }
}
