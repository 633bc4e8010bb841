//! Replaces a node with the same commands that an operator would run.

use std::net::{IpAddr, SocketAddr};

use super::{Cluster, Node, find_member, join_admins};
use crate::process::EXIT_REPLACED;
use crate::{Result, Signal};

/// A node created by [`Cluster::add_node`] that has not been started.
pub struct Replacement {
    slot: usize,
    id: String,
    node: Node,
}

impl Replacement {
    pub fn dir(&self) -> &std::path::Path {
        &self.node.dir
    }

    pub fn id(&self) -> &str {
        &self.id
    }
}

impl Cluster {
    /// Replaces the node in `slot`, which may be running or not.
    pub fn replace(&mut self, slot: usize) -> Result {
        let replacement = self.add_node(slot)?;
        self.promote(replacement)
    }

    /// Creates the directory of a replacement node. Its ports are not reserved, so the caller
    /// should run in a private network namespace.
    pub fn add_node(&mut self, slot: usize) -> Result<Replacement> {
        // The old node may still be listening, so every replacement gets new ports.
        self.replacements += 1;
        let host = self.peer(slot).ip();
        let [peer, admin] =
            [16_225, 17_225].map(|base| SocketAddr::new(host, base + self.replacements));
        self.add_node_at(slot, peer, admin)
    }

    /// Replaces the node in `slot` by one with the same ports on another loopback address.
    pub fn replace_on(&mut self, slot: usize, host: IpAddr, admin_port: u16) -> Result {
        let (peer, admin) = (
            SocketAddr::new(host, self.peer(slot).port()),
            SocketAddr::new(self.admin(slot).ip(), admin_port),
        );
        let replacement = self.add_node_at(slot, peer, admin)?;
        if let Some(memlock) = &mut self.memlock {
            // The old node and its replacement run side by side.
            memlock.grow_to((self.nodes.len() + 1) * 2);
        }
        self.identity["client_addrs"][slot] =
            SocketAddr::new(host, self.client_address(slot).port())
                .to_string()
                .into();
        self.promote(replacement)
    }

    /// Like [`Cluster::add_node`], with addresses that the caller has reserved.
    pub fn add_node_at(
        &mut self,
        slot: usize,
        peer: SocketAddr,
        admin: SocketAddr,
    ) -> Result<Replacement> {
        let output = self.command(&[
            "cluster",
            "add-node",
            &format!("--dir={}", self.root().display()),
            &format!("--slot={slot}"),
            &format!("--host={}", peer.ip()),
            &format!("--peer-port={}", peer.port()),
            &format!("--admin-port={}", admin.port()),
        ])?;
        let id = output
            .split(|c: char| !c.is_ascii_hexdigit())
            .find(|word| word.len() == 32)
            .ok_or("add-node printed no node ID")?
            .to_owned();
        let dir = self.root().join(format!("slot-{slot}-{}", &id[..8]));
        let node = Node {
            dir,
            peer,
            admin,
            process: None,
        };
        Ok(Replacement { slot, id, node })
    }

    /// Adds the replacement as a learner and promotes it. Returns once the old node has exited
    /// and the new one accepts clients.
    pub fn promote(&mut self, replacement: Replacement) -> Result {
        let slot = replacement.slot;
        self.swap_in(replacement, false)?;
        self.wait_listening(slot)
    }

    /// Like [`Cluster::promote`], but kills the new node before it learns of its promotion.
    pub fn promote_and_kill(&mut self, replacement: Replacement) -> Result {
        self.swap_in(replacement, true)
    }

    fn swap_in(&mut self, Replacement { slot, id, node }: Replacement, kill: bool) -> Result {
        let old = std::mem::replace(&mut self.nodes[slot], node);
        self.spawn(slot)?;
        let mut admins = join_admins(
            self.nodes
                .iter()
                .chain(old.process.is_some().then_some(&old)),
        );
        let member = |action, option: &str, admins: &str| {
            self.command(&[
                "member",
                action,
                option,
                "--node-id",
                &id,
                "--admin",
                admins,
            ])
        };
        member(
            "add-learner",
            &format!("--peer-addr={}", self.peer(slot)),
            &admins,
        )?;
        if kill {
            let leader = self.leader()?;
            self.wait_until("the learner has caught up", || {
                self.has_all_committed(leader, &id) == Some(true)
            })?;
            // Pause the learner now and kill it after the promotion. Killing it first would close
            // its connection, and the leader does not promote an unreachable learner.
            self.signal(slot, Signal::STOP)?;
            admins = join_admins(
                self.nodes
                    .iter()
                    .filter(|node| node.admin != self.admin(slot)),
            );
        }
        member("replace", &format!("--slot={slot}"), &admins)?;
        if kill {
            self.kill(slot)?;
        }
        if let Some(mut process) = old.process {
            let status = process.wait()?;
            if status.code() != Some(EXIT_REPLACED) {
                return Err(format!(
                    "the replaced node of slot {slot} should exit with EXIT_REPLACED, but got \
                 {status}"
                ));
            }
        }
        Ok(())
    }

    fn has_all_committed(&self, leader: usize, id: &str) -> Option<bool> {
        let status = self.status(leader)?;
        let member = find_member(&status, |member| member["node_id"] == id)?;
        Some(member["synced_index"].as_u64()? >= self.status_field(leader, "commit_index")?)
    }
}
