//! Adds a run's serial to the state directory, and records it on the nodes' hosts.

use std::collections::{BTreeMap, BTreeSet};

use super::differences::{self, Difference};
use super::{Freshness, RESTORED, records, revoked};
use crate::facts::{Deployment, Record};
use crate::goal::{Operation, Target};
use crate::layout::{self, HostFile, RECORD};
use crate::plan::{Cluster, PlanBuilder};
use crate::state::SERIALS_FILE;
use crate::step::Change;

/// How many deployments a record's history has, and how many changes of each.
const HISTORY_MAX: usize = 10;
const CHANGES_MAX: usize = 12;

/// Gives this run a serial of its own, and records it. Call it before any step changes a host's files.
pub(in crate::plan) fn record_new_serial(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>) {
    if plan.has_new_serial {
        return;
    }
    plan.has_new_serial = true;
    revoked::note_new_revocations(cluster, plan);
    let mut record = record_of_last_serial(cluster);
    if record.id != cluster.goal.run_id || needs_new_serial(cluster, &record) {
        add_serial(cluster, plan, &mut record);
    }
    write_to_nodes(cluster, plan, record);
}

/// Gives the current record to any node's host that lacks it, in a run that may have changed no files.
pub(in crate::plan) fn spread_last_serial(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>) {
    if plan.has_new_serial {
        return;
    }
    let mut record = record_of_last_serial(cluster);
    if needs_new_serial(cluster, &record) {
        add_serial(cluster, plan, &mut record);
    }
    write_to_nodes(cluster, plan, record);
}

/// The record for the state directory as it is now, under its last serial, and without a history.
fn record_of_last_serial(cluster: &Cluster<'_>) -> Record {
    let state = cluster.state;
    let mut placements = BTreeMap::new();
    for node in &state.nodes {
        if let Some(placement) = state.placement(&node.dir) {
            placements.insert(node.dir.clone(), placement);
        }
    }
    let token_checksums =
        BTreeSet::from_iter(revoked::valid_tokens(cluster.goal, state).into_values());
    let last = state.serials().last().unwrap_or_default();
    Record {
        cluster_id: state.slots[0].origin.cluster_id.to_string(),
        serial: last.number,
        id: last.id.to_owned(),
        tokens: layout::sha256(String::from_iter(token_checksums).as_bytes()),
        placements,
        history: Vec::new(),
    }
}

/// Whether the last serial cannot stand for `record`: there is none, the directory is being restored, or a host has
/// that serial with other tokens or placements.
fn needs_new_serial(cluster: &Cluster<'_>, record: &Record) -> bool {
    let contradicts = |found: &&Record| found.serial == record.serial && !found.agrees_with(record);
    cluster.state.serials().next().is_none()
        || matches!(cluster.freshness, Freshness::Restored { .. })
        || records(cluster.state, cluster.hosts)
            .iter()
            .any(contradicts)
}

/// Gives `record` this run's ID and a serial above all that are known, and appends that to the state directory.
fn add_serial(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>, record: &mut Record) {
    let on_hosts = records(cluster.state, cluster.hosts)
        .into_iter()
        .map(|found| found.serial);
    record.serial = on_hosts.fold(record.serial, u64::max) + 1;
    record.id = cluster.goal.run_id.clone();
    let mut lines = cluster.state.text(SERIALS_FILE).to_owned();
    // A restore is noted only now, so that a refused run permits no later one.
    if let Freshness::Restored { serial } = cluster.freshness {
        lines += &format!("{serial} {RESTORED}\n");
    }
    lines += &format!("{} {}\n", record.serial, record.id);
    plan.save(SERIALS_FILE.into(), lines);
}

/// Writes `record`, with its history, to each active node's host that has another, and to a replacement's new host.
fn write_to_nodes(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>, mut record: Record) {
    let mut hosts = cluster.active_nodes();
    if let Some(slot) = cluster.goal.replaced_slot() {
        hosts.extend(cluster.host(Target::Node(slot)));
    }
    hosts.retain(|host| {
        !host
            .record
            .as_ref()
            .is_some_and(|found| found.agrees_with(&record))
    });
    if hosts.is_empty() {
        return;
    }
    record.history = history_up_to(cluster, &record);
    let json = serde_json::to_vec_pretty(&record).expect("all keys are strings");
    for host in hosts {
        plan.change(host, Change::Write(HostFile::public(RECORD, json.clone())));
    }
}

/// The latest history on the hosts, with an entry for `record` unless it has one.
fn history_up_to(cluster: &Cluster<'_>, record: &Record) -> Vec<Deployment> {
    let latest = records(cluster.state, cluster.hosts)
        .into_iter()
        .max_by_key(|found| found.serial);
    let mut history = latest
        .map(|found| found.history.clone())
        .unwrap_or_default();
    if !history
        .iter()
        .any(|entry| entry.serial == record.serial && entry.id == record.id)
    {
        history.push(Deployment {
            serial: record.serial,
            id: record.id.clone(),
            changes: planned_changes(cluster),
        });
    }
    history.split_off(history.len().saturating_sub(HISTORY_MAX))
}

/// The changes that this run is about to make, as phrases for the history.
fn planned_changes(cluster: &Cluster<'_>) -> Vec<String> {
    let goal = cluster.goal;
    let differences = differences::on_hosts(cluster, &cluster.active_hosts());
    let mut changes = Vec::from_iter(differences.iter().map(Difference::as_history));
    match &goal.operation {
        Operation::Replace(replacement) => {
            let host = &goal.login(Target::Node(replacement.slot)).host;
            changes.insert(
                0,
                format!("replaced slot {} with a node on {host}", replacement.slot),
            );
        }
        // It deploys no other difference.
        Operation::Upgrade { .. } => {
            changes = vec!["gave the gateways a credential of their own".to_owned()]
        }
        _ => {}
    }
    if changes.len() > CHANGES_MAX {
        let omitted = changes.split_off(CHANGES_MAX);
        changes.push(format!("and {} more", omitted.len()));
    }
    changes
}
