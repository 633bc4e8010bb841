//! `ticketing member`, `transfer-leader` and `drain`.

use std::time::{Duration, Instant};

use ticketing_raftlog::NodeId;

use super::Failure;
use super::admin::{AdminClient, Nodes};
use crate::address::Address;
use crate::admin::{CommandBody, MemberStatus, NodeStatus, node_id};

/// How long to wait for a change to be accepted and committed.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for an accepted command to take effect before resending it. The leader may have
/// crashed, or a leadership transfer may have elected the wrong node.
const RESEND_INTERVAL: Duration = Duration::from_secs(2);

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
    /// Print JSON.
    #[arg(long)]
    json: bool,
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
    #[arg(long, value_name = "K")]
    slot: u8,
    /// The learner's node ID.
    #[arg(long, value_name = "ID", value_parser = node_id)]
    node_id: NodeId,
}

/// Remove a learner.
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
    #[arg(long, value_name = "SLOT")]
    to: u8,
}

/// Move leadership off a node until it restarts, for example before maintenance.
#[derive(Debug, clap::Args)]
pub(super) struct Drain {
    #[command(flatten)]
    nodes: Nodes,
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
                is_leader(status) && status.members.iter().all(|m| m.node_id != node_id)
            };
            change(&args.nodes, &command, is_out)?;
            outln!("node {node_id} was removed");
            Ok(())
        }
    }
}

fn list(args: &List) -> Result<(), Failure> {
    let status = leader_or_any(&args.nodes.find()?)?;
    if args.json {
        outln!(
            "{}",
            serde_json::to_string_pretty(&status.members).map_err(Failure::failed)?
        );
        return Ok(());
    }
    for member in &status.members {
        outln!(
            "{:<4}  {}  {}",
            member.slot.map_or("-".to_owned(), |slot| slot.to_string()),
            member.node_id,
            member.role
        );
    }
    Ok(())
}

pub(super) fn transfer(args: &TransferLeader) -> Result<(), Failure> {
    let command = CommandBody::Transfer { slot: args.to };
    let condition = format!("slot {} is the leader", args.to);
    submit_and_wait(&args.nodes.find()?, &command, &condition, |status| {
        let cluster = status.cluster.as_ref();
        cluster.is_some_and(|cluster| cluster.leader_slot == Some(args.to))
    })?;
    outln!("{condition}");
    Ok(())
}

pub(super) fn drain(args: &Drain) -> Result<(), Failure> {
    let client = args.nodes.find()?;
    if client.len() != 1 {
        return Err(Failure::bad_usage(
            "drain applies to one node; give one address",
        ));
    }
    submit_and_wait(
        &client,
        &CommandBody::Drain,
        "another node is the leader",
        |status| {
            let cluster = status.cluster.as_ref();
            cluster.is_some_and(|c| c.leader_slot.is_some_and(|leader| leader != c.slot))
        },
    )?;
    outln!("drained: this node will avoid leadership until it restarts");
    Ok(())
}

/// Requests a membership change and waits for it to commit. `is_done` is checked only after the
/// leader has accepted the command. Repeating a completed change succeeds.
fn change(
    nodes: &Nodes,
    command: &CommandBody,
    is_done: impl Fn(&NodeStatus) -> bool,
) -> Result<(), Failure> {
    submit_and_wait(
        &nodes.find()?,
        command,
        "the change is committed",
        |status| {
            let committed = status.cluster.as_ref().is_some_and(|c| c.config_committed);
            // Ignore the status of a node that has not joined yet and so knows no voters.
            let has_config = status.members.iter().any(|member| member.slot.is_some());
            committed && has_config && is_done(status)
        },
    )
}

/// Sends a command and waits until any node's status satisfies `holds`.
fn submit_and_wait(
    client: &AdminClient,
    command: &CommandBody,
    condition: &str,
    holds: impl Fn(&NodeStatus) -> bool,
) -> Result<(), Failure> {
    let deadline = Instant::now() + TIMEOUT;
    let mut retry_printer = retry_printer();
    client.submit(command, TIMEOUT, &mut retry_printer)?;
    let mut failure = None;
    loop {
        let again = deadline.min(Instant::now() + RESEND_INTERVAL);
        while Instant::now() < again {
            let statuses = client.statuses();
            let mut replies = statuses
                .iter()
                .filter_map(|(_, status)| status.as_ref().ok());
            if replies.any(&holds) {
                return Ok(());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        if Instant::now() >= deadline {
            return Err(failure.unwrap_or_else(|| {
                Failure::failed(format!(
                    "timed out after {TIMEOUT:?} waiting until {condition}; check `ticketing status`"
                ))
            }));
        }
        // Resend the command. If that fails, keep polling, because the membership change can still
        // commit after the leader steps down.
        failure = client
            .submit(command, RESEND_INTERVAL, &mut retry_printer)
            .err();
    }
}

/// Fetches the leader's status, falling back to the status of any reachable node.
fn leader_or_any(client: &AdminClient) -> Result<NodeStatus, Failure> {
    let mut found: Option<NodeStatus> = None;
    let mut failure = Failure::failed("no address was given");
    for (_, status) in client.statuses() {
        match status {
            Ok(status) => {
                if is_leader(&status) || found.is_none() {
                    found = Some(status);
                }
            }
            Err(error) => failure = error,
        }
    }
    found.ok_or(failure)
}

/// Whether the reporting node believes it is the leader. Always true in single mode.
pub(super) fn is_leader(status: &NodeStatus) -> bool {
    let cluster = status.cluster.as_ref();
    cluster.is_none_or(|c| c.leader_slot == Some(c.slot))
}

/// Returns a callback that prints retry reasons, skipping repeats.
pub(super) fn retry_printer() -> impl FnMut(&str) {
    let mut last_reason = String::new();
    move |reason| {
        if reason != last_reason {
            ticketing_diagnostics::report(format_args!("waiting: {reason}"));
            last_reason = reason.to_owned();
        }
    }
}
