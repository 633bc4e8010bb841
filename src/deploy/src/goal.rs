//! The requested operation and its inputs.

use std::time::Duration;

use ticketing_console::redact;

use crate::error::{Error, UsageError};
use crate::formats::Formats;
use crate::inventory::{Inventory, Listener, Login, Node};
use crate::layout::Service;
use crate::state::{Files, State};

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

/// Each `version` is that of the operator's binary, as `RELEASE-CHECKSUM`.
pub(crate) enum Operation {
    Deploy {
        version: String,
    },
    Status,
    Restart,
    Upgrade {
        version: String,
        /// `None` if the binary does not report them.
        formats: Option<Formats>,
    },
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
    /// Prepares the replacement of a slot's node: puts `entry`, the end of a `node` line, into that slot of the
    /// inventory, and finds the host of the old node.
    pub fn replace(
        &mut self,
        slot: &str,
        entry: &str,
        state: &State,
    ) -> Result<Operation, UsageError> {
        let before = self.inventory.clone();
        let last = before.nodes.len() - 1;
        let Some(slot) = slot.parse().ok().filter(|&number| number <= last) else {
            let given = redact::value(slot).to_string();
            return Err(UsageError::Slot { given, last });
        };
        let new_host = Node::host_in(entry)?;
        let old_placement = match state.pending(slot) {
            // This resumes an interrupted run, whose options still apply.
            Some(pending) if pending.host == new_host => {
                let earlier_entry = format!("{} {}", pending.host, pending.options);
                self.inventory = before.with_node(slot, &earlier_entry)?;
                Some(pending.old_placement)
            }
            _ => (state.slots.get(slot)).and_then(|node| state.placement(&node.dir)),
        };
        self.inventory = self.inventory.with_node(slot, entry)?;
        let mut old = before.nodes[slot].clone();
        // The inventory may list the new host already, after an edit or an interrupted run.
        if let Some(placement) = old_placement
            && !placement.is_at(&old.login)
        {
            old.login = placement.login();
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

    /// Whether the operation gives the hosts the state directory's secrets, and so needs a current copy of it.
    pub fn deploys_secrets(&self) -> bool {
        matches!(
            self.operation,
            Operation::Deploy { .. } | Operation::Replace(_)
        )
    }

    /// The name under which this run holds the hosts' locks. Other operators see it.
    pub fn lock_owner(&self) -> String {
        let make_target = match self.operation {
            Operation::Deploy { .. } => "deploy",
            Operation::Status => "cluster-status",
            Operation::Restart => "rolling-restart",
            Operation::Upgrade { .. } => "upgrade",
            Operation::Rollback => "rollback",
            Operation::Replace(_) => "replace-node",
        };
        format!("{} with make {make_target}", self.run_id)
    }

    pub fn parse_state(&self, files: Files) -> Result<State, Error> {
        State::parse(files).map_err(|cause| Error::State {
            dir: self.inventory.state_dir.clone(),
            cause,
        })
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
