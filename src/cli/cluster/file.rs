//! `cluster.json`: the operator's record of a cluster's identity and addresses.

use std::path::Path;

use serde::{Deserialize, Serialize};
use ticketing_console::redact;
use ticketing_core::address::{Address, Host};
use ticketing_protocol::handshake::cluster_fingerprint;
use ticketing_raftlog::{ClusterId, NodeId};

use super::super::Failure;
use super::node_dir::write_file;

pub(super) const CLUSTER_FILE: &str = "cluster.json";
/// Its name until `cluster init --from` has finished.
pub(super) const PENDING_FILE: &str = "cluster.pending";
/// Added to a new node's port numbers if its host already runs another node.
const ADDED_PORT_STEP: u16 = 100;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ClusterFile {
    pub(super) cluster_id: String,
    pub(super) identity_fingerprint: String,
    pub(super) client_addrs: Vec<Address>,
    pub(super) peer_addrs: Vec<Address>,
    pub(super) admin_addrs: Vec<Address>,
    /// The IDs of the nodes that the cluster was created with, indexed by slot.
    pub(super) node_ids: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) added: Vec<AddedNode>,
    /// The ID of the single node whose data the cluster started with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) grown_from: Option<String>,
}

/// A node created by `cluster add-node`. It is not necessarily a current member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AddedNode {
    pub(super) slot: u8,
    pub(super) node_id: String,
    pub(super) client_addr: Address,
    pub(super) peer_addr: Address,
    pub(super) admin_addr: Address,
}

/// A current or former node, and its subdirectory of the cluster's directory.
pub(super) struct Node {
    pub(super) slot: u8,
    pub(super) id: String,
    pub(super) dir_name: String,
    pub(super) peer: Address,
}

impl Node {
    pub(super) fn is_replacement(&self) -> bool {
        self.dir_name != format!("slot-{}", self.slot)
    }
}

impl ClusterFile {
    pub(super) fn load(dir: &Path) -> Result<Self, Failure> {
        if dir.join(PENDING_FILE).exists() {
            return Err(Failure::at(
                dir,
                "`ticketing cluster init --from` was interrupted; run it again",
            ));
        }
        Self::load_as(dir, CLUSTER_FILE)
    }

    pub(super) fn load_as(dir: &Path, name: &str) -> Result<Self, Failure> {
        let path = dir.join(name);
        let text = ticketing_input::file::read_text(&path).map_err(|error| {
            Failure::failed(format!(
                "{}: {error}; pass the directory created by `ticketing cluster init`",
                path.display()
            ))
        })?;
        let file = serde_json::from_str::<Self>(&text)
            .map_err(|error| redact::serde_message(&error.to_string()));
        file.and_then(|it| {
            it.problem()
                .map_or(Ok(it), |problem| Err(problem.to_owned()))
        })
        .map_err(|problem| Failure::at(&path, format!("{problem}; restore it from a backup")))
    }

    pub(super) fn id(&self) -> ClusterId {
        ClusterId::parse(&self.cluster_id).expect("`load` checks the ID")
    }

    fn problem(&self) -> Option<&'static str> {
        let fingerprint =
            ClusterId::parse(&self.cluster_id).map(|id| hex::encode(cluster_fingerprint(&id.0)));
        let (slots, lists) = (
            self.node_ids.len(),
            [&self.client_addrs, &self.peer_addrs, &self.admin_addrs],
        );
        let is_invalid =
            |it: &Node| usize::from(it.slot) >= slots || NodeId::parse(&it.id).is_none();
        if fingerprint.as_ref() != Some(&self.identity_fingerprint) {
            Some("identity_fingerprint does not match cluster_id")
        } else if !matches!(slots, 3 | 5) || lists.iter().any(|it| it.len() != slots) {
            Some("it must have the IDs and addresses of 3 or 5 slots")
        } else {
            self.nodes()
                .iter()
                .any(is_invalid)
                .then_some("a node has an invalid slot or ID")
        }
    }

    /// Replaces `cluster.json` atomically.
    pub(super) fn store(&self, dir: &Path) -> Result<(), Failure> {
        self.store_as(dir, CLUSTER_FILE)
    }

    pub(super) fn store_as(&self, dir: &Path, name: &str) -> Result<(), Failure> {
        let json = serde_json::to_string_pretty(self).map_err(Failure::failed)?;
        write_file(dir, name, json + "\n", 0o644)
    }

    /// Every node ever created, oldest first.
    pub(super) fn nodes(&self) -> Vec<Node> {
        let first = (0..).zip(&self.peer_addrs).zip(&self.node_ids);
        let first = first.map(|((slot, peer), id)| Node {
            slot,
            id: id.clone(),
            dir_name: format!("slot-{slot}"),
            peer: peer.clone(),
        });
        let added = self.added.iter().map(|node| Node {
            slot: node.slot,
            id: node.node_id.clone(),
            dir_name: format!("slot-{}-{:.8}", node.slot, node.node_id),
            peer: node.peer_addr.clone(),
        });
        first.chain(added).collect()
    }

    /// Whether a current or former node on `host` uses `address`.
    fn has(&self, host: &Host, address: &Address) -> bool {
        let first = self.client_addrs.iter().zip(&self.peer_addrs);
        let first = first.zip(&self.admin_addrs);
        let first = first.map(|((client, peer), admin)| [client, peer, admin]);
        let added = self.added.iter();
        let added = added.map(|node| [&node.client_addr, &node.peer_addr, &node.admin_addr]);
        first
            .chain(added)
            .any(|of| host_of(of[1]) == *host && of.contains(&address))
    }

    /// Picks a new node's peer and admin addresses by increasing the ports of `peer` and `admin`
    /// until both are unused.
    pub(super) fn free_ports(
        &self,
        mut peer: Address,
        mut admin: Address,
    ) -> Option<(Address, Address)> {
        let host = host_of(&peer);
        while self.has(&host, &peer) || self.has(&host, &admin) {
            peer.port = peer.port.checked_add(ADDED_PORT_STEP)?;
            admin.port = admin.port.checked_add(ADDED_PORT_STEP)?;
        }
        Some((peer, admin))
    }
}

/// The host of a peer address. All loopback addresses count as one host.
pub(super) fn host_of(peer: &Address) -> Host {
    if peer.host.is_loopback() {
        Host::LOOPBACK
    } else {
        peer.host.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> Address {
        text.parse().expect("an address")
    }

    fn cluster() -> ClusterFile {
        let all = |port: u16| {
            let of = |slot: u16| address(&format!("127.0.0.1:{}", port + slot));
            (0..3).map(of).collect()
        };
        ClusterFile {
            cluster_id: String::new(),
            identity_fingerprint: String::new(),
            client_addrs: all(5225),
            peer_addrs: all(6225),
            admin_addrs: all(7225),
            node_ids: Vec::new(),
            added: Vec::new(),
            grown_from: None,
        }
    }

    #[test]
    fn repeated_replacements_get_distinct_ports() {
        let mut cluster = cluster();
        for port in [6326, 6426, 6526] {
            let (peer, admin) = (
                cluster.peer_addrs[1].clone(),
                cluster.admin_addrs[1].clone(),
            );
            let (peer_addr, admin_addr) = cluster.free_ports(peer, admin).expect("free");
            assert_eq!(peer_addr, address(&format!("127.0.0.1:{port}")));
            assert_eq!(admin_addr, address(&format!("127.0.0.1:{}", port + 1000)));
            cluster.added.push(AddedNode {
                slot: 1,
                node_id: String::new(),
                client_addr: cluster.client_addrs[1].clone(),
                peer_addr,
                admin_addr,
            });
        }
    }

    #[test]
    fn new_host_keeps_the_slots_ports() {
        // Each node has its own host, so all can use the same loopback admin address.
        let on = |port| (1..=3).map(move |host| address(&format!("10.0.0.{host}:{port}")));
        let admin = address("127.0.0.1:7225");
        let cluster = ClusterFile {
            client_addrs: on(5225).collect(),
            peer_addrs: on(6225).collect(),
            admin_addrs: vec![admin.clone(); 3],
            ..cluster()
        };
        let elsewhere = address("10.0.0.9:6225");
        let free = cluster.free_ports(elsewhere.clone(), admin.clone());
        assert_eq!(free, Some((elsewhere.clone(), admin.clone())));
        let beside = cluster.free_ports(cluster.peer_addrs[1].clone(), admin);
        let next = (address("10.0.0.2:6325"), address("127.0.0.1:7325"));
        assert_eq!(beside, Some(next));
    }

    #[test]
    fn ports_run_out() {
        let mut cluster = cluster();
        cluster.peer_addrs[0] = address("127.0.0.1:65500");
        let (peer, admin) = (
            cluster.peer_addrs[0].clone(),
            cluster.admin_addrs[0].clone(),
        );
        assert_eq!(cluster.free_ports(peer, admin), None);
    }
}
