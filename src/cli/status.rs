//! `ticketing status`

use super::Failure;
use super::admin::Nodes;
use crate::admin::NodeStatus;

/// Show each member's role, term, indexes and lag, and the lock counts.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    nodes: Nodes,
    /// Print JSON: an object for one node, or an array for several.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &Args) -> Result<(), Failure> {
    let mut reachable = Vec::new();
    let mut failures = Vec::new();
    let statuses = args.nodes.find()?.statuses();
    let requested = statuses.len();
    for (address, status) in statuses {
        match status {
            Ok(status) => reachable.push((address, status)),
            Err(error) => failures.push(error),
        }
    }
    let several = requested > 1;
    if args.json {
        let list: Vec<&NodeStatus> = reachable.iter().map(|(_, status)| status).collect();
        let text = match (&list[..], several) {
            ([one], false) => serde_json::to_string_pretty(one),
            _ => serde_json::to_string_pretty(&list),
        };
        if !list.is_empty() {
            outln!("{}", text.map_err(Failure::failed)?);
        }
    } else {
        for (at, (address, status)) in reachable.iter().enumerate() {
            if at > 0 {
                outln!("");
            }
            if several {
                outln!("http://{address}");
            }
            print(status);
        }
    }
    if several {
        for failure in &failures {
            ticketing_diagnostics::report(format_args!("ticketing: {failure}"));
        }
    }
    match (failures.pop(), several) {
        (None, _) => Ok(()),
        (Some(failure), false) => Err(failure),
        (Some(_), true) => Err(Failure::failed(format!(
            "{} of {requested} nodes did not report a status",
            requested - reachable.len()
        ))),
    }
}

fn print(status: &NodeStatus) {
    outln!(
        "ticketing {} · {} · {} · {} · {} shard{}",
        status.version,
        status.mode,
        status.durability,
        status.phase,
        status.shards,
        if status.shards == 1 { "" } else { "s" }
    );
    outln!(
        "locks held {} · waiting {} · connections {}",
        status.locks_held,
        status.waiting,
        status.connections
    );
    if let Some(cluster) = &status.cluster {
        outln!(
            "cluster {} · this node is slot {} · leader {}",
            cluster.cluster_id,
            cluster.slot,
            match cluster.leader_slot {
                Some(slot) => format!("slot {slot}"),
                None => "unknown".to_owned(),
            }
        );
    }
    outln!(
        "{:<4}  {:<32}  {:<9}  {:>6}  {:>17}  {:>17}  {:>17}  {:>6}  {:>9}",
        "slot",
        "node id",
        "role",
        "term",
        "committed",
        "applied",
        "synced",
        "lag",
        "last seen"
    );
    let shown = |value: Option<u64>| value.map_or("-".to_owned(), |value| value.to_string());
    for member in &status.members {
        outln!(
            "{:<4}  {:<32}  {:<9}  {:>6}  {:>17}  {:>17}  {:>17}  {:>6}  {:>9}",
            member.slot.map_or("-".to_owned(), |slot| slot.to_string()),
            member.node_id,
            member.role,
            shown(member.term),
            shown(member.commit_index),
            shown(member.applied_index),
            shown(member.synced_index),
            shown(member.lag),
            match (member.is_self, member.last_contact_ms) {
                (true, _) => "self".to_owned(),
                (false, Some(ms)) => format!("{ms} ms"),
                (false, None) if member.is_connected => "connected".to_owned(),
                (false, None) => "offline".to_owned(),
            }
        );
    }
    for member in &status.members {
        if let Some(error) = &member.last_error {
            outln!("{} is unreachable at {error}", member.name());
        }
    }
}
