//! The table of peer addresses.
//!
//! Raft configurations contain no addresses. Instead each node gossips its own address and those of
//! its connected peers. A wrong address is harmless, because the handshake verifies the peer's
//! identity.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use ticketing_protocol::extension::Topology;
use ticketing_raftlog::NodeId;
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::raft::{Config, ConfigEntry};

use super::wire::{Addresses, AddressesBuffer, Body};
use super::{ConnectionId, DiskOp, Peers};
use crate::address::Address;
use crate::limits::PEER_ADDRESSES_MAX;

/// File name in the data directory.
const FILE: &str = "peer-addresses.json";

#[derive(Debug, Default)]
pub(super) struct AddressTable {
    entries: BTreeMap<NodeId, Address>,
    /// The client addresses of the nodes in `entries`. Not saved: every connection repeats them.
    clients: BTreeMap<NodeId, Address>,
    client_changes: u64,
    is_dirty: bool,
    is_saving: bool,
}

#[derive(Serialize, Deserialize)]
struct SavedAddress {
    node_id: String,
    address: Address,
}

impl AddressTable {
    /// Loads the saved table. Logs a warning and returns an empty one if it is unreadable.
    pub(super) fn load(fs: &Fs, data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let read = fs
            .read(&path)
            .and_then(|bytes| Ok(serde_json::from_slice::<Vec<SavedAddress>>(&bytes)?));
        let saved = match read {
            Ok(saved) => saved,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                tracing::warn!(
                    "{}: {error}; falling back to the configured peer addresses",
                    path.display()
                );
                Vec::new()
            }
        };
        let entry = |saved: SavedAddress| Some((NodeId::parse(&saved.node_id)?, saved.address));
        Self {
            entries: saved
                .into_iter()
                .filter_map(entry)
                .take(PEER_ADDRESSES_MAX)
                .collect(),
            ..Self::default()
        }
    }

    /// Starts saving the table if it has changed.
    pub(super) fn poll_save(&mut self, fs: &Fs, data_dir: &Path) -> Option<DiskOp> {
        if !self.is_dirty || self.is_saving {
            return None;
        }
        (self.is_dirty, self.is_saving) = (false, true);
        let entry = |(node, address): (&NodeId, &Address)| SavedAddress {
            node_id: node.to_string(),
            address: address.clone(),
        };
        let saved: Vec<_> = self.entries.iter().map(entry).collect();
        let bytes = serde_json::to_vec_pretty(&saved).expect("strings are serializable");
        Some(DiskOp::SaveAddresses(
            fs.clone(),
            data_dir.join(FILE),
            bytes,
        ))
    }

    pub(super) fn saved(&mut self, result: io::Result<()>) {
        self.is_saving = false;
        if let Err(error) = result {
            tracing::warn!(
                "cannot save {FILE}: {error}; after a restart this node may only know the \
                 configured peer addresses"
            );
        }
    }

    /// Records an address and returns whether the table changed. If the table is full, nodes that
    /// are not cluster members are evicted.
    fn insert(&mut self, config: &Config, node: NodeId, address: Address) -> bool {
        if self.entries.get(&node) == Some(&address) {
            return false;
        }
        if self.entries.len() >= PEER_ADDRESSES_MAX && !self.entries.contains_key(&node) {
            self.entries.retain(|&known, _| config.is_member(known));
            self.clients.retain(|&known, _| config.is_member(known));
        }
        if self.entries.len() >= PEER_ADDRESSES_MAX && !self.entries.contains_key(&node) {
            return false;
        }
        self.entries.insert(node, address);
        self.is_dirty = true;
        true
    }

    fn insert_client(&mut self, node: NodeId, address: Address) -> bool {
        let changed = self.entries.contains_key(&node)
            && self.clients.insert(node, address.clone()) != Some(address);
        self.client_changes += u64::from(changed);
        changed
    }

    pub(super) fn of(&self, node: NodeId) -> Option<&Address> {
        self.entries.get(&node)
    }
}

impl Peers {
    /// Rises whenever a node's client address changes.
    #[must_use]
    pub fn client_address_changes(&self) -> u64 {
        self.addresses.client_changes
    }

    /// Where clients reach this node, or a peer that has been connected since startup.
    #[must_use]
    pub fn client_address_of(&self, node: NodeId) -> Option<&Address> {
        match node == self.setup.node_id {
            true => Some(&self.setup.client_address),
            false => self.addresses.clients.get(&node),
        }
    }

    /// The client addresses of the voters in `entry`. While two nodes share a slot, `leader` wins.
    #[must_use]
    pub fn topology(&self, entry: &ConfigEntry, leader: Option<NodeId>) -> Topology {
        let address_of = |slot: usize| {
            let nodes = entry.config.members().filter(|&node| {
                entry
                    .config
                    .slot_of(node)
                    .is_some_and(|it| usize::from(it.0) == slot)
            });
            self.client_address_of(nodes.min_by_key(|&node| Some(node) != leader)?)
        };
        let slots = entry
            .config
            .members()
            .filter_map(|node| entry.config.slot_of(node));
        let slots = slots.map(|it| usize::from(it.0) + 1).max().unwrap_or(0);
        Topology {
            cluster_id: self.setup.cluster_id.0,
            config_index: entry.index.0,
            own_address: self.setup.client_address.to_string(),
            addresses: (0..slots)
                .map(|slot| address_of(slot).map(Address::to_string).unwrap_or_default())
                .collect(),
        }
    }

    /// Records a new learner's address, as given by the operator. An address that the node has
    /// announced itself takes precedence.
    pub fn note_address(&mut self, node: NodeId, address: Address) {
        if !self.has_announced(node) && self.addresses.insert(&self.raft.config, node, address) {
            self.dial();
            self.setup.doorbell.ring();
        }
    }

    /// Sends this node's address and those of its connected peers.
    pub(super) fn send_addresses(&mut self, id: ConnectionId, to: NodeId) {
        let mut listed = AddressesBuffer::default();
        listed.push(
            self.setup.node_id.0,
            [
                &self.setup.advertised.to_string(),
                &self.setup.client_address.to_string(),
            ],
        );
        for (&node, address) in &self.addresses.entries {
            // Gossip a node's address only if that node announced it to us directly. Otherwise
            // stale addresses could circulate forever.
            if node != to
                && self.has_announced(node)
                && let Some(client) = self.addresses.clients.get(&node)
                && !listed.push(node.0, [&address.to_string(), &client.to_string()])
            {
                break;
            }
        }
        self.send_on(id, self.raft.term, Body::Addresses(listed.addresses()));
    }

    pub(super) fn on_addresses(&mut self, id: ConnectionId, from: NodeId, listed: Addresses<'_>) {
        let mut updated = false;
        for (node, addresses) in listed.iter() {
            let (node, [Ok(address), Ok(client)]) =
                (NodeId(node), addresses.map(Address::dialable))
            else {
                continue;
            };
            if node == from {
                updated |= !std::mem::replace(&mut self.connection(id).has_announced, true);
            } else if node == self.setup.node_id || self.has_announced(node) {
                continue;
            }
            updated |= self.addresses.insert(&self.raft.config, node, address);
            updated |= self.addresses.insert_client(node, client);
        }
        if updated {
            for (node, id) in self.routes.clone() {
                if node != from {
                    self.send_addresses(id, node);
                }
            }
            self.dial();
            self.setup.doorbell.ring();
        }
    }

    /// Whether `node` is connected and has announced its address.
    fn has_announced(&self, node: NodeId) -> bool {
        let mut connections = self.connections.values();
        connections.any(|c| c.has_announced && c.admitted() == Some(node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: usize) -> NodeId {
        NodeId([number as u8 + 1; 16])
    }

    fn address(number: usize) -> Address {
        format!("node-{number}:6225").parse().expect("an address")
    }

    #[test]
    fn reloads_saved_table_and_ignores_a_damaged_one() {
        let data_dir = tempfile::tempdir().expect("temp dir");
        assert!(
            AddressTable::load(&Fs::os(), data_dir.path())
                .entries
                .is_empty()
        );
        let mut addresses = AddressTable::default();
        assert!(addresses.insert(&Config::unknown(), node(0), address(0)));
        assert!(!addresses.insert(&Config::unknown(), node(0), address(0)));
        assert!(addresses.insert(&Config::unknown(), node(0), address(1)));
        let save = addresses.poll_save(&Fs::os(), data_dir.path());
        drop(save.expect("the table changed").run());
        let read = AddressTable::load(&Fs::os(), data_dir.path());
        assert_eq!(read.entries, BTreeMap::from([(node(0), address(1))]));
        for damaged in [
            "",
            "[{]",
            "[{\"node_id\":\"x\",\"address\":\"127.0.0.1:1\"}]",
        ] {
            std::fs::write(data_dir.path().join(FILE), damaged).expect("written");
            assert!(
                AddressTable::load(&Fs::os(), data_dir.path())
                    .entries
                    .is_empty(),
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
        assert_eq!(addresses.of(node(newcomer)), Some(&address(newcomer)));
        for (number, &member) in members.iter().enumerate() {
            assert_eq!(addresses.of(member), Some(&address(number)));
        }
    }
}
