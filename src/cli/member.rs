//! `ticketing member`, `transfer-leader` and `drain`.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use ticketing_raftlog::NodeId;

use super::Failure;
use super::admin::{Admins, Nodes};
use crate::admin::{MemberStatus, NodeStatus, OrderBody, node_id};
use crate::config;

/// How long to wait until a change has begun, and until it is committed.
const WITHIN: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// An order that has been accepted and not led to anything for so long is given again: the leader that accepted it may have
/// lost it when it went, and a hand-over may have ended with a third node's election.
const ORDER_AGAIN_AFTER: Duration = Duration::from_secs(2);

/// Shows and changes the cluster's members, one change at a time.
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    List(List),
    AddLearner(AddLearner),
    Replace(Replace),
    Remove(Remove),
}

/// Lists the members.
#[derive(Debug, clap::Args)]
pub(super) struct List {
    #[command(flatten)]
    nodes: Nodes,
    /// For programs.
    #[arg(long)]
    json: bool,
}

/// Lets a node join, without a vote: it gets the log and keeps up.
#[derive(Debug, clap::Args)]
pub(super) struct AddLearner {
    #[command(flatten)]
    nodes: Nodes,
    /// The node's identity, as `cluster add-node` printed it.
    #[arg(long, value_name = "ID", value_parser = node_id)]
    node_id: NodeId,
    /// Where it listens for the other nodes.
    #[arg(long, value_name = "ADDR", value_parser = config::reachable)]
    peer_addr: SocketAddr,
}

/// Gives a voter's slot to a learner that has caught up; the voter leaves.
#[derive(Debug, clap::Args)]
pub(super) struct Replace {
    #[command(flatten)]
    nodes: Nodes,
    /// The slot.
    #[arg(long, value_name = "K")]
    slot: u8,
    /// The learner's identity.
    #[arg(long, value_name = "ID", value_parser = node_id)]
    node_id: NodeId,
}

/// Removes a learner.
#[derive(Debug, clap::Args)]
pub(super) struct Remove {
    #[command(flatten)]
    nodes: Nodes,
    /// The learner's identity.
    #[arg(long, value_name = "ID", value_parser = node_id)]
    node_id: NodeId,
}

/// Has another slot's node lead.
#[derive(Debug, clap::Args)]
pub(super) struct TransferLeader {
    #[command(flatten)]
    nodes: Nodes,
    /// The slot of the node that is to lead.
    #[arg(long, value_name = "SLOT")]
    to: u8,
}

/// Has a node hand leadership over and take none that is handed to it, until it is started again: before work
/// on its machine.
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
            let order = OrderBody::AddLearner {
                node_id: node_id.clone(),
                peer_addr: args.peer_addr,
            };
            let is_in = |status: &NodeStatus| status.members.iter().any(|m| m.node_id == node_id);
            change(&args.nodes, &order, is_in)?;
            println!(
                "node {node_id} is a learner; the others look for it at {}",
                args.peer_addr
            );
            Ok(())
        }
        Command::Replace(args) => {
            let node_id = args.node_id.to_string();
            let order = OrderBody::Replace {
                slot: args.slot,
                node_id: node_id.clone(),
            };
            let has_it = |status: &NodeStatus| {
                let in_slot = |m: &&MemberStatus| m.slot == Some(args.slot);
                let mut others = status.members.iter().filter(in_slot);
                others.all(|m| m.node_id == node_id)
            };
            change(&args.nodes, &order, has_it)?;
            println!("slot {} is node {node_id}'s", args.slot);
            Ok(())
        }
        Command::Remove(args) => {
            let node_id = args.node_id.to_string();
            let order = OrderBody::RemoveLearner {
                node_id: node_id.clone(),
            };
            let is_out = |status: &NodeStatus| {
                // Another node may not have heard yet that it ever was one.
                leads(status) && status.members.iter().all(|m| m.node_id != node_id)
            };
            change(&args.nodes, &order, is_out)?;
            println!("node {node_id} is no member any more");
            Ok(())
        }
    }
}

fn list(args: &List) -> Result<(), Failure> {
    let status = best(&args.nodes.find()?)?;
    if args.json {
        println!(
            "{}",
            serde_json::to_string_pretty(&status.members).map_err(Failure::failed)?
        );
        return Ok(());
    }
    for member in &status.members {
        println!(
            "{:<4}  {}  {}",
            member.slot.map_or("-".to_owned(), |slot| slot.to_string()),
            member.node_id,
            member.role
        );
    }
    Ok(())
}

pub(super) fn transfer(args: &TransferLeader) -> Result<(), Failure> {
    let order = OrderBody::Transfer { slot: args.to };
    let what = format!("slot {} leads", args.to);
    carry_out(&args.nodes.find()?, &order, &what, |status| {
        let cluster = status.cluster.as_ref();
        cluster.is_some_and(|cluster| cluster.leader_slot == Some(args.to))
    })?;
    println!("{what}");
    Ok(())
}

pub(super) fn drain(args: &Drain) -> Result<(), Failure> {
    let admins = args.nodes.find()?;
    if admins.len() != 1 {
        return Err(Failure::bad_usage(
            "drain is for one node: give one address",
        ));
    }
    carry_out(&admins, &OrderBody::Drain, "another node leads", |status| {
        let cluster = status.cluster.as_ref();
        cluster.is_some_and(|c| c.leader_slot.is_some_and(|leader| leader != c.slot))
    })?;
    println!(
        "drained: another node leads, and this one takes no leadership until it is started again"
    );
    Ok(())
}

/// Orders a change, and waits until it is committed. Whoever leads decides whether it can be, and accepts
/// what is done already: `is_done` is only asked once it has.
fn change(
    nodes: &Nodes,
    order: &OrderBody,
    is_done: impl Fn(&NodeStatus) -> bool,
) -> Result<(), Failure> {
    carry_out(&nodes.find()?, order, "the change is committed", |status| {
        let committed = status.cluster.as_ref().is_some_and(|c| c.config_committed);
        // A node that has not joined yet knows of nobody.
        let knows = status.members.iter().any(|member| member.slot.is_some());
        committed && knows && is_done(status)
    })
}

/// Gives an order, and waits until what it is for `holds` on a node: any will do, as what is committed on one is
/// committed.
fn carry_out(
    admins: &Admins,
    order: &OrderBody,
    what: &str,
    holds: impl Fn(&NodeStatus) -> bool,
) -> Result<(), Failure> {
    let deadline = Instant::now() + WITHIN;
    let mut say = say();
    admins.order(order, WITHIN, &mut say)?;
    let mut failure = None;
    loop {
        let again = deadline.min(Instant::now() + ORDER_AGAIN_AFTER);
        while Instant::now() < again {
            let statuses = admins.statuses();
            let mut answers = statuses
                .iter()
                .filter_map(|(_, status)| status.as_ref().ok());
            if answers.any(&holds) {
                return Ok(());
            }
            std::thread::sleep(LOOK_EVERY);
        }
        if Instant::now() >= deadline {
            return Err(failure.unwrap_or_else(|| {
                Failure::failed(format!(
                    "not within {WITHIN:?}: {what}; `ticketing status` shows how far it is"
                ))
            }));
        }
        // Whoever is asked may not lead any more, and what is waited for may come all the same.
        failure = admins.order(order, ORDER_AGAIN_AFTER, &mut say).err();
    }
}

/// The status of the node that leads, or else of any that answers.
fn best(admins: &Admins) -> Result<NodeStatus, Failure> {
    let mut found: Option<NodeStatus> = None;
    let mut failure = Failure::failed("no address was given");
    for (_, status) in admins.statuses() {
        match status {
            Ok(status) => {
                if leads(&status) || found.is_none() {
                    found = Some(status);
                }
            }
            Err(error) => failure = error,
        }
    }
    found.ok_or(failure)
}

/// Whether the answering node leads, as far as it knows; a single node does.
pub(super) fn leads(status: &NodeStatus) -> bool {
    let cluster = status.cluster.as_ref();
    cluster.is_none_or(|c| c.leader_slot == Some(c.slot))
}

/// Says each reason once.
pub(super) fn say() -> impl FnMut(&str) {
    let mut said = String::new();
    move |why| {
        if why != said {
            ticketing_diagnostics::report(format_args!("not yet: {why}"));
            said = why.to_owned();
        }
    }
}
