//! Explains an election that waits because of uncertain tails, and checks the operator's way out
//! (`docs/guide/runbook.md`, "The cluster waits for a node after a power loss").

use ticketing_raftlog::NodeId;
use ticketing_raftlog::raft::{Core, Input};

use super::health::{HealthMonitor, name_of};
use crate::metrics::health::Problem;
use crate::peers::Peers;

/// Added to a lease for the difference between clock rates.
const LEASE_MARGIN_MS: u64 = 1_000;

/// The voters by their ability to vote, as this node sees them.
#[derive(Default)]
struct Voters {
    certain: Vec<NodeId>,
    uncertain: Vec<NodeId>,
    absent: Vec<NodeId>,
}

/// Names the voters that an election needs, if uncertain tails keep a running majority from electing
/// a leader.
pub(super) fn blocked(core: &Core, peers: &Peers, health: &HealthMonitor) -> Option<String> {
    // The votes may yet prove certain, which only the candidate can tell.
    if core.leader().is_some() || !health.is_leader_overdue() {
        return None;
    }
    let voters = Voters::of(core, peers, health);
    if voters.absent.is_empty() && core.lacks_known_commit() {
        return Some("this node lost a committed entry with the end of its log, and no node that has it has \
             been elected. If this lasts, every copy is damaged: see `ticketing help accept-data-loss`".to_owned());
    }
    let is_blocked = !voters.absent.is_empty()
        && voters.has_majority(core)
        && !is_majority(&voters.certain, core);
    is_blocked.then(|| {
        format!(
            "waiting for {}: the end of the log was torn or damaged on {}, so the running nodes may \
             lack a committed grant. Start the missing nodes. If they are gone for good, see \
             `ticketing help accept-data-loss`",
            names(&voters.absent, core),
            names(&voters.uncertain, core)
        )
    })
}

/// The error says why the loss need not, or must not yet, be accepted.
pub(super) fn accept_loss(
    longest_lease_s: u8,
    core: &Core,
    peers: &Peers,
    health: &HealthMonitor,
) -> Result<Input, String> {
    let voters = Voters::of(core, peers, health);
    let absent = names(&voters.absent, core);
    if core.leader().is_some() || voters.absent.is_empty() && !core.lacks_known_commit() {
        return Err("this node is not waiting for lost entries, so it needs no help".into());
    }
    if !core.is_tail_uncertain() {
        return Err(format!(
            "this node's log is complete; run the command on the nodes for which `ticketing status` \
             reports {}",
            Problem::TailUncertain.label()
        ));
    }
    if !voters.has_majority(core) {
        return Err(format!(
            "this node cannot reach {absent}; first start a majority of the nodes"
        ));
    }
    // Every lost grant was proposed before this process started.
    let wait_ms = u64::from(longest_lease_s) * 1_000 + LEASE_MARGIN_MS;
    if let left_ms @ 1.. = wait_ms.saturating_sub(health.uptime_ms()) {
        return Err(format!(
            "a client may still hold a lost grant with a lease of {longest_lease_s} s; repeat the \
             command in {} s, without restarting this node",
            left_ms.div_ceil(1_000)
        ));
    }
    tracing::warn!("an operator accepted the loss of this log's last entries");
    Ok(Input::AcceptDataLoss)
}

impl Voters {
    fn of(core: &Core, peers: &Peers, health: &HealthMonitor) -> Self {
        let (config, mut voters) = (core.config().config, Self::default());
        for node in config.members().filter(|node| config.is_voter(*node)) {
            let has = |problem| health.problems_of(node).contains(problem);
            let cannot_vote = [Problem::Silent, Problem::DiskHung, Problem::Refused];
            let list = match node == health.node_id() {
                true if core.is_tail_uncertain() => &mut voters.uncertain,
                false if !peers.is_connected(node) || cannot_vote.into_iter().any(has) => {
                    &mut voters.absent
                }
                false if has(Problem::TailUncertain) => &mut voters.uncertain,
                _ => &mut voters.certain,
            };
            list.push(node);
        }
        voters
    }

    fn has_majority(&self, core: &Core) -> bool {
        is_majority(&[&self.certain[..], &self.uncertain].concat(), core)
    }
}

fn is_majority(nodes: &[NodeId], core: &Core) -> bool {
    core.is_quorum(|node| nodes.contains(&node))
}

fn names(nodes: &[NodeId], core: &Core) -> String {
    let config = core.config().config;
    Vec::from_iter(nodes.iter().map(|node| name_of(*node, &config))).join(", ")
}
