//! The requested operation and its inputs.

use std::time::Duration;

use ticketing_console::redact;

use crate::formats::Formats;
use crate::inventory::{Inventory, Listener, Login, Node};
use crate::layout::Service;
use crate::state::{Files, State};
use crate::{Result, bail};

pub(crate) struct Goal {
    pub operation: Operation,
    /// The binary that the operator has supplied, if any.
    pub binary: Option<Supplied>,
    /// During a replacement, it lists the new node.
    pub inventory: Inventory,
    /// The unit files of a node and a gateway, as the package has them.
    pub node_unit: String,
    pub gateway_unit: String,
    /// A tar archive of the files that the guides expect on a gateway's host.
    pub shared_files: Vec<u8>,
    /// How long a node or a gateway may take to become healthy.
    pub healthy_timeout: Duration,
    /// How long to wait for a working majority, which allows for an election and a reconnect, or for
    /// the last step of an interrupted run.
    pub majority_timeout: Duration,
    /// Unique to this run, such as `ana@laptop at 2027-01-05T08:00:00Z (1a2b3c4d)`.
    pub run_id: String,
    /// Permits an older state directory, provided that the hosts have this serial.
    pub restore: Option<u64>,
    /// Permits a change of an address or a scheme that callers use.
    pub may_change_addresses: bool,
    pub is_dry_run: bool,
}

/// Each string is the version of the operator's binary, as `RELEASE-CHECKSUM`.
pub(crate) enum Operation {
    Deploy(String),
    Status,
    Restart,
    /// With the formats that the binary reports, if it does.
    Upgrade(String, Option<Formats>),
    Rollback,
    Replace(Box<Replacement>),
}

/// A binary from the operator's machine.
#[derive(Debug, PartialEq)]
pub(crate) struct Supplied {
    pub version: String,
    pub sha256: String,
    /// Whether this is the deployment's own binary, because the operator has named none.
    pub is_default: bool,
}

pub(crate) struct Replacement {
    pub slot: usize,
    /// The inventory as it was read.
    pub before: Inventory,
    /// The slot's line there, with the login of the host that has the old node.
    pub old: Node,
}

/// One service on one host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    /// By slot. During a replacement, this is the new node.
    Node(usize),
    /// The node that is being replaced.
    OldNode,
    /// By position in the inventory.
    Gateway(usize),
}

impl Target {
    pub fn is_gateway(self) -> bool {
        matches!(self, Self::Gateway(_))
    }

    pub fn service(self) -> Service {
        match self {
            Self::Gateway(_) => Service::GATEWAY,
            _ => Service::NODE,
        }
    }
}

impl Goal {
    /// Puts `entry`, the end of a `node` line, into a slot of the inventory.
    pub fn replace(&mut self, slot: &str, entry: &str, state: &State) -> Result<Operation> {
        let (before, last) = (self.inventory.clone(), self.inventory.nodes.len() - 1);
        let Some(slot) = slot.parse().ok().filter(|&number| number <= last) else {
            bail!(
                "SLOT={}: this cluster has slots 0 to {last}",
                redact::value(slot)
            );
        };
        let invalid = |error| format!("invalid HOST: {error}");
        let new_host = Node::host_in(entry).map_err(invalid)?;
        // The inventory may list the new host already, after an edit or an interrupted run.
        let recorded = match state.pending(slot) {
            Some(pending) if pending.host == new_host => {
                let earlier = format!("{} {}", pending.host, pending.options);
                self.inventory = before.with_node(slot, &earlier).map_err(invalid)?;
                Some(pending.old_login)
            }
            _ => (state.slots.get(slot)).and_then(|node| state.placement(&node.dir)),
        };
        self.inventory = self.inventory.with_node(slot, entry).map_err(invalid)?;
        let mut old = before.nodes[slot].clone();
        if let Some(login) = recorded.filter(|login| !login.is_at(&old.login)) {
            old.login = login;
        }
        Ok(Operation::Replace(Replacement { slot, before, old }.into()))
    }

    pub fn replacement(&self) -> Option<&Replacement> {
        match &self.operation {
            Operation::Replace(replacement) => Some(replacement),
            _ => None,
        }
    }

    pub fn replaced_slot(&self) -> Option<usize> {
        Some(self.replacement()?.slot)
    }

    pub fn is_status(&self) -> bool {
        matches!(self.operation, Operation::Status)
    }

    pub fn parse_state(&self, files: Files) -> Result<State> {
        let dir = self.inventory.state_dir.display();
        State::parse(files).map_err(|error| format!("the state directory {dir} {error}"))
    }

    pub fn targets(&self) -> Vec<Target> {
        let nodes = (0..self.inventory.nodes.len()).map(Target::Node);
        let gateways = (0..self.inventory.gateways.len()).map(Target::Gateway);
        let old = self.replacement().map(|_| Target::OldNode);
        nodes.chain(old).chain(gateways).collect()
    }

    /// Returns `None` for a gateway.
    pub fn node(&self, target: Target) -> Option<&Node> {
        match target {
            Target::Node(slot) => Some(&self.inventory.nodes[slot]),
            Target::OldNode => Some(&self.replacement()?.old),
            Target::Gateway(_) => None,
        }
    }

    pub fn login(&self, target: Target) -> &Login {
        match target {
            Target::Gateway(index) => &self.inventory.gateways[index].login,
            _ => &self.node(target).expect("a replacement's node").login,
        }
    }

    pub fn listeners(&self, target: Target) -> Vec<Listener<'_>> {
        match target {
            Target::Gateway(index) => self.inventory.gateways[index].listeners(),
            _ => self.node(target).map(Node::listeners).unwrap_or_default(),
        }
    }

    /// The target's label in messages.
    pub fn name(&self, target: Target) -> String {
        let host = &self.login(target).host;
        match target {
            Target::Node(slot) => format!("slot {slot} ({host})"),
            Target::OldNode => host.clone(),
            Target::Gateway(_) => format!("gateway {host}"),
        }
    }

    /// The command line for another make target.
    pub fn make(&self, target: &str) -> String {
        format!("make {target} INVENTORY={}", self.inventory.path.display())
    }
}
