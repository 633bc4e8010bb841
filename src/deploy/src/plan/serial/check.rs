//! Compares the state directory with the hosts' records, and explains a difference.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::differences::{self, Difference};
use super::{Freshness, knows, missed_record, records};
use crate::facts::Record;
use crate::plan::{Cluster, Host, PlanBuilder, Refusal};
use crate::state::Placement;

/// The refusal of a state directory that has missed a deployment.
#[derive(Debug, thiserror::Error)]
#[error("{finding}\nDeploying this copy would:{consequences}\n{remedy}")]
pub(crate) struct Outdated {
    finding: Finding,
    consequences: Indented,
    remedy: Remedy,
}

/// How the state directory and the hosts disagree.
#[derive(Debug)]
struct Finding {
    dir: String,
    own_serial: u64,
    has_diverged: bool,
    /// For each deployment that a host has, a line with the hosts, the serial and the operator.
    hosts: Indented,
    /// A line for each missed deployment that the hosts have a history of.
    missed_changes: Indented,
}

/// Each `restore` is the command that deploys this copy anyway.
#[derive(Debug, thiserror::Error)]
enum Remedy {
    #[error(
        "Get the copy that was deployed by {id}, and make your changes there. Only if that is lost, restore this one \
         with {restore}"
    )]
    GetOtherCopy { id: String, restore: String },
    #[error(
        "No copy is current, because the one that was deployed by {id} lacks a deployment of this one. Agree on the \
         copy to keep, and repeat the other's changes in it. To keep this one, then run {restore}"
    )]
    ChooseCopy { id: String, restore: String },
}

/// Displays each line indented, after a line break.
#[derive(Debug)]
struct Indented(Vec<String>);

/// Refuses an outdated state directory if the run would deploy its files, unless the operator restores it.
pub(in crate::plan) fn freshness(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
) -> Result<Freshness, Refusal> {
    let goal = cluster.goal;
    let Some(missed) = missed_record(cluster.state, cluster.hosts) else {
        return Ok(Freshness::Current);
    };
    if goal.restore == Some(missed.serial) {
        if cluster.progress.done.is_empty() {
            plan.warn(format!(
                "warning: the restore will:{}",
                consequences(cluster, missed)
            ));
        }
        adopt_placements(cluster, plan, missed);
        return Ok(Freshness::Restored {
            serial: missed.serial,
        });
    }
    let finding = finding(cluster, missed);
    if goal.deploys_secrets() {
        return Err(Refusal::Outdated(Box::new(Outdated {
            finding,
            consequences: consequences(cluster, missed),
            remedy: remedy(cluster, missed),
        })));
    }
    plan.warn(format!(
        "warning: {finding}\nThis command works from any copy, but make deploy and make replace-node need a current one"
    ));
    Ok(Freshness::Outdated)
}

/// Notes in a restored state directory where the hosts say that its nodes' data is. The backup may still have the data
/// of a node that has run since, which must not be installed again.
fn adopt_placements(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>, missed: &Record) {
    let state = cluster.state;
    let listed = Vec::from_iter(
        cluster
            .goal
            .inventory
            .nodes
            .iter()
            .map(|line| Placement::of(&line.login)),
    );
    for node in &state.nodes {
        let Some(placement) = missed.placements.get(&node.dir) else {
            continue;
        };
        let has_files = state.files_in(&node.dir).next().is_some();
        // A replacement logs in there, so a host's record cannot move a placed node to an unlisted host.
        let is_credible = !state.is_placed(&node.dir) || listed.contains(placement);
        if has_files && is_credible {
            plan.save(node.path("placed"), format!("{placement}\n"));
        }
    }
}

fn finding(cluster: &Cluster<'_>, missed: &Record) -> Finding {
    let own_serial = cluster.state.serials().last().unwrap_or_default().number;
    let mut missed_changes = Vec::new();
    for deployment in &missed.history {
        if !deployment.changes.is_empty()
            && !knows(cluster.state, deployment.serial, &deployment.id)
        {
            let changes = deployment.changes.join(", ");
            missed_changes.push(format!(
                "serial {}, by {}: {changes}",
                deployment.serial, deployment.id
            ));
        }
    }
    Finding {
        dir: cluster.goal.inventory.state_dir.display().to_string(),
        own_serial,
        has_diverged: own_serial >= missed.serial,
        hosts: hosts_by_deployment(cluster),
        missed_changes: Indented(missed_changes),
    }
}

/// A line for each deployment that is some host's last, which names those hosts.
fn hosts_by_deployment(cluster: &Cluster<'_>) -> Indented {
    let own_records = records(cluster.state, cluster.hosts);
    let mut names_by_deployment = BTreeMap::<_, Vec<String>>::new();
    for host in Host::all(cluster.goal, cluster.hosts) {
        if let Some(record) = host
            .facts
            .record
            .as_ref()
            .filter(|record| own_records.contains(record))
        {
            let names = names_by_deployment.entry((record.serial, &record.id));
            names.or_default().push(host.to_string());
        }
    }
    let mut lines = Vec::new();
    for ((serial, id), names) in names_by_deployment {
        let relation = if knows(cluster.state, serial, id) {
            "has"
        } else {
            "lacks"
        };
        lines.push(format!(
            "{}: serial {serial}, by {id}, which this copy {relation}",
            names.join(", ")
        ));
    }
    Indented(lines)
}

/// If a host has a deployment of this copy that is as late as the `missed` one, the other copy is refused too.
fn remedy(cluster: &Cluster<'_>, missed: &Record) -> Remedy {
    let id = missed.id.clone();
    let restore = format!("{} RESTORE={}", cluster.goal.make("deploy"), missed.serial);
    let is_rival = |record: &&Record| {
        record.serial >= missed.serial && knows(cluster.state, record.serial, &record.id)
    };
    match records(cluster.state, cluster.hosts).iter().any(is_rival) {
        true => Remedy::ChooseCopy { id, restore },
        false => Remedy::GetOtherCopy { id, restore },
    }
}

/// The changes that this state directory would make on the gateways, and on the nodes that have the `missed`
/// deployment.
fn consequences(cluster: &Cluster<'_>, missed: &Record) -> Indented {
    let mut hosts = cluster.active_hosts();
    hosts.retain(|host| {
        host.target.is_gateway()
            || host
                .record
                .as_ref()
                .is_some_and(|record| record.agrees_with(missed))
    });
    let mut lines = BTreeSet::from_iter(
        differences::on_hosts(cluster, &hosts)
            .iter()
            .map(Difference::as_consequence),
    );
    for (dir, placement) in &missed.placements {
        if cluster.state.nodes.iter().all(|node| node.dir != *dir) {
            lines.insert(format!(
                "forget the replacement node {dir} on {}, which gets no more updates until you replace it again",
                placement.host
            ));
        }
    }
    if lines.is_empty() {
        lines.insert("change no file on the hosts that could be compared".to_owned());
    }
    Indented(Vec::from_iter(lines))
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let relation = if self.has_diverged {
            "has diverged from"
        } else {
            "is older than"
        };
        write!(
            f,
            "the state directory {} {relation} the one that was last deployed. ",
            self.dir
        )?;
        write!(
            f,
            "It has serial {}, and the hosts have:{}",
            self.own_serial, self.hosts
        )?;
        if !self.missed_changes.0.is_empty() {
            write!(f, "\nThis copy has missed:{}", self.missed_changes)?;
        }
        Ok(())
    }
}

impl fmt::Display for Indented {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|line| write!(f, "\n  {line}"))
    }
}
