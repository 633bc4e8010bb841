//! Keeps an old copy of the state directory from undoing a deployment.
//!
//! Each run that changes the hosts' files first adds a serial to the state directory, and then records it on a majority
//! of the nodes' hosts. Each later run reads the records of a majority, so it sees that serial. A directory that lacks
//! a host's serial has missed a deployment. Terraform guards its state in the same way.
//!
//! Such a directory may still run the commands that give the hosts none of its files.

pub(super) mod check;
mod differences;
pub(super) mod old_copy;
pub(super) mod record;
pub(super) mod revoked;

use super::Hosts;
use crate::bug;
use crate::facts::Record;
use crate::state::{Serial, State};

/// The ID of an entry by which the operator has given up all deployments up to its serial.
const RESTORED: &str = "restored";

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Freshness {
    Current,
    /// The directory has missed a deployment, and this run deploys none of its files.
    Outdated,
    /// It has missed the deployments up to this serial, which the operator gives up.
    Restored {
        serial: u64,
    },
}

/// The hosts' records of this cluster.
fn records<'a>(state: &State, hosts: &'a Hosts) -> Vec<&'a Record> {
    let Some(cluster_id) = state.cluster_id().map(|id| id.to_string()) else {
        return Vec::new();
    };
    let all = hosts
        .values()
        .flatten()
        .filter_map(|facts| facts.record.as_ref());
    all.filter(|record| record.cluster_id == cluster_id)
        .collect()
}

/// The latest deployment that a host has, and the state directory does not.
fn missed_record<'a>(state: &State, hosts: &'a Hosts) -> Option<&'a Record> {
    if bug::IgnoresSerial.injected() {
        return None;
    }
    let mut missed = records(state, hosts);
    missed.retain(|record| !knows(state, record.serial, &record.id));
    missed.into_iter().max_by_key(|record| record.serial)
}

/// Whether the state directory has made this deployment, or has given it up in a restore.
fn knows(state: &State, serial: u64, id: &str) -> bool {
    state.serials().any(|entry: Serial<'_>| match entry.id {
        RESTORED => entry.number >= serial,
        _ => entry.number == serial && entry.id == id,
    })
}
