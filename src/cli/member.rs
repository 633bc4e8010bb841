//! `ticketing member`, `transfer-leader`, `drain`, `accept-data-loss` and `clear-refusals`.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ticketing_console::overrides::overridable;
use ticketing_core::address::Address;
use ticketing_node::admin::{CommandBody, MemberStatus, NodeStatus, node_id};
use ticketing_raftlog::{DataDir, NodeId};

use super::admin::{Nodes, POLL_INTERVAL, execute, leader_or_any, unreachability};
use super::output::Format;
use super::{Failure, slot};

/// How long `add-learner` waits for the learner to start replicating.
const LEARNER_REPLY_TIMEOUT_MS: u64 = 3_000;

/// List or change the cluster's members, one change at a time.
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    List(List),
    AddLearner(AddLearner),
    Replace(Replace),
    Remove(Remove),
}

/// List the members.
#[derive(Debug, clap::Args)]
pub(super) struct List {
    #[command(flatten)]
    nodes: Nodes,
    #[command(flatten)]
    format: Format,
}

/// Add a learner, which replicates the log but does not vote.
#[derive(Debug, clap::Args)]
pub(super) struct AddLearner {
    #[command(flatten)]
    nodes: Nodes,
    /// The node ID printed by `cluster add-node`.
    #[arg(long, value_name = "ID", value_parser = node_id)]
    node_id: NodeId,
    /// The learner's peer address.
    #[arg(long, value_name = "HOST:PORT", value_parser = Address::dialable)]
    peer_addr: Address,
}

/// Replace a voter with a learner that has caught up.
#[derive(Debug, clap::Args)]
pub(super) struct Replace {
    #[command(flatten)]
    nodes: Nodes,
    /// The slot of the voter to replace.
    #[arg(long, value_name = "K", value_parser = slot)]
    slot: u8,
    /// The learner's node ID.
    #[arg(long, value_name = "ID", value_parser = node_id)]
    node_id: NodeId,
}

/// Remove a learner for good: its node ID cannot be added again.
#[derive(Debug, clap::Args)]
pub(super) struct Remove {
    #[command(flatten)]
    nodes: Nodes,
    /// The learner's node ID.
    #[arg(long, value_name = "ID", value_parser = node_id)]
    node_id: NodeId,
}

/// Transfer leadership to another node.
#[derive(Debug, clap::Args)]
pub(super) struct TransferLeader {
    #[command(flatten)]
    nodes: Nodes,
    /// The slot of the new leader.
    #[arg(long, value_name = "SLOT", value_parser = slot)]
    to: u8,
}

/// Move leadership off a node until it restarts, for example before maintenance.
#[derive(Debug, clap::Args)]
pub(super) struct Drain {
    #[command(flatten)]
    nodes: Nodes,
}

/// Stop waiting for a lost node, at the risk of losing the last grants.
///
/// After a power loss, a node whose log ends in a torn or damaged write reports tail_uncertain. The
/// cluster may then wait for a missing node, which may have the only copy of the last grants. If
/// that node is gone for good, run this command on each node that reports tail_uncertain, until
/// there is a leader. Then replace the lost node, and never start it again.
///
/// The command applies to one node: the local one, or that of --config or one --admin address.
#[derive(Debug, clap::Args)]
pub(super) struct AcceptDataLoss {
    #[command(flatten)]
    nodes: Nodes,
    /// The longest lease that any client uses; a number means seconds. The command fails until the
    /// node has run for that long, so that the lost grants have expired.
    #[arg(long, value_name = "DURATION", default_value = "250s", value_parser = ticketing_console::args::values::lease())]
    longest_lease: Duration,
}

/// Make a stopped node forget that peers refused it for lost state.
///
/// Use this only if the refusing peer had the wrong data, and was permanently stopped at least 250 s ago.
/// If this node did lose data, a key can get two holders.
#[derive(Debug, clap::Args)]
pub(super) struct ClearRefusals {
    /// The data directory.
    dir: PathBuf,
}

pub(super) fn clear_refusals(ClearRefusals { dir }: &ClearRefusals) -> Result<(), Failure> {
    // The node could not read a file that another user has replaced.
    if let Ok(owner) = dir.join("peers").metadata().map(|it| it.uid())
        && owner != rustix::process::geteuid().as_raw()
    {
        let remedy = format!("run this command as the node's user, with sudo -u '#{owner}'");
        return Err(Failure::at(dir, remedy));
    }
    let count = DataDir::clear_refusals(dir).map_err(Failure::failed)?;
    outln!("refusals cleared: {count}");
    Ok(())
}

pub(super) fn run(command: &Command) -> Result<(), Failure> {
    match command {
        Command::List(args) => list(args),
        Command::AddLearner(args) => {
            let node_id = args.node_id.to_string();
            let command = CommandBody::AddLearner {
                node_id: node_id.clone(),
                peer_addr: args.peer_addr.to_string(),
            };
            let is_in = |status: &NodeStatus| status.members.iter().any(|m| m.node_id == node_id);
            change(&args.nodes, &command, is_in)?;
            if let Some(reason) = await_learner(&args.nodes, &node_id)? {
                // The leader refuses the repeated command if the learner has shown that it lost state.
                change(&args.nodes, &command, is_in)?;
                ticketing_console::report(format_args!(
                    "ticketing: warning: {reason}; start the learner, or check its ID and address \
                     and read its log"
                ));
            }
            outln!("node {node_id} is a learner at {}", args.peer_addr);
            Ok(())
        }
        Command::Replace(args) => {
            let node_id = args.node_id.to_string();
            let command = CommandBody::Replace {
                slot: args.slot,
                node_id: node_id.clone(),
            };
            let has_it = |status: &NodeStatus| {
                let in_slot = |m: &&MemberStatus| m.slot == Some(args.slot);
                let mut others = status.members.iter().filter(in_slot);
                others.all(|m| m.node_id == node_id)
            };
            change(&args.nodes, &command, has_it)?;
            outln!("slot {} is now node {node_id}", args.slot);
            Ok(())
        }
        Command::Remove(args) => {
            let node_id = args.node_id.to_string();
            let command = CommandBody::RemoveLearner {
                node_id: node_id.clone(),
            };
            let is_out = |status: &NodeStatus| {
                // Only the leader can confirm the removal. A lagging follower may omit the learner
                // just because it never saw it added.
                status.is_leader() && status.members.iter().all(|m| m.node_id != node_id)
            };
            change(&args.nodes, &command, is_out)?;
            outln!("node {node_id} was removed, and its ID cannot be reused");
            Ok(())
        }
    }
}

/// Waits for a new learner to replicate the log. Returns the reason if the leader does not hear from it.
fn await_learner(nodes: &Nodes, node_id: &str) -> Result<Option<String>, Failure> {
    let timeout_ms = overridable("learner_reply_timeout_ms", LEARNER_REPLY_TIMEOUT_MS);
    let (endpoints, began) = (nodes.endpoints()?, Instant::now());
    loop {
        let found = leader_or_any(&endpoints).ok();
        let mut members = found.iter().flat_map(|(_, status)| &status.members);
        let learner = members.find(|it| it.node_id == node_id);
        let reason = learner.and_then(unreachability);
        if reason.is_none() && learner.is_some_and(|it| it.synced_index.is_some()) {
            return Ok(None);
        }
        if began.elapsed() >= Duration::from_millis(timeout_ms) {
            // A learner that replies may still be receiving the snapshot.
            return Ok(reason);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn list(args: &List) -> Result<(), Failure> {
    let (_, status) = leader_or_any(&args.nodes.endpoints()?)?;
    let output = args.format.open()?;
    output.json(&status.members);
    for member in &status.members {
        let slot = member.slot.map_or("-".to_owned(), |slot| slot.to_string());
        output.text(|| outln!("{slot:<4}  {}  {}", member.node_id, member.role));
    }
    Ok(())
}

pub(super) fn transfer(args: &TransferLeader) -> Result<(), Failure> {
    let command = CommandBody::Transfer { slot: args.to };
    execute(&args.nodes, &command, |status| {
        let cluster = status.cluster.as_ref();
        cluster.is_some_and(|cluster| cluster.leader_slot == Some(args.to))
    })?;
    outln!("slot {} is the leader", args.to);
    Ok(())
}

pub(super) fn drain(args: &Drain) -> Result<(), Failure> {
    execute(&args.nodes, &CommandBody::Drain, |status| {
        let cluster = status.cluster.as_ref();
        cluster.is_some_and(|c| c.leader_slot.is_some_and(|leader| leader != c.slot))
    })?;
    outln!("drained: this node will avoid leadership until it restarts");
    Ok(())
}

pub(super) fn accept_data_loss(args: &AcceptDataLoss) -> Result<(), Failure> {
    // The parser limits a lease to 250 s.
    let longest_lease_s = args.longest_lease.as_secs() as u8;
    execute(
        &args.nodes,
        &CommandBody::AcceptDataLoss { longest_lease_s },
        |_| true,
    )?;
    outln!("this node's vote counts again; once there is a leader, replace any lost node");
    Ok(())
}

/// Requests a membership change and waits for it to commit. `is_done` is checked only after the
/// leader has accepted the command. Repeating a completed change succeeds.
fn change(
    nodes: &Nodes,
    command: &CommandBody,
    is_done: impl Fn(&NodeStatus) -> bool,
) -> Result<(), Failure> {
    execute(nodes, command, |status| {
        let committed = status.cluster.as_ref().is_some_and(|c| c.config_committed);
        // Ignore the status of a node that has not joined yet and so knows no voters.
        let has_config = status.members.iter().any(|member| member.slot.is_some());
        committed && has_config && is_done(status)
    })
    .map(drop)
}
