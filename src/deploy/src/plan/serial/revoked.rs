//! Keeps a revoked token from coming back, and finds the hosts that may still accept one.
//!
//! A current state directory that was copied over an old one has every serial, but also the token files that were
//! deleted in between. So the directory lists the revoked tokens too.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::{Freshness, old_copy, records};
use crate::bug;
use crate::error::Lines;
use crate::facts::{Facts, Token};
use crate::goal::Goal;
use crate::layout;
use crate::plan::{Cluster, Host, PlanBuilder, Refusal, gateways};
use crate::state::{REVOKED_FILE, State, is_token};

#[derive(Debug, thiserror::Error)]
#[error("{} has a revoked token ({sha256:.12})", path.display())]
pub(crate) struct RevokedToken {
    path: PathBuf,
    sha256: String,
}

/// Refuses a state directory that has a token which an earlier deployment revoked.
pub(in crate::plan) fn refuse_revived_tokens(goal: &Goal, state: &State) -> Result<(), Refusal> {
    let dir = goal.inventory.state_dir.clone();
    let mut revived = Vec::new();
    for (path, sha256) in valid_tokens(goal, state) {
        if is_listed(state.text(REVOKED_FILE), &sha256) && !bug::IgnoresRevocation.injected() {
            let path = dir.join(path);
            revived.push(RevokedToken { path, sha256 });
        }
    }
    if revived.is_empty() {
        return Ok(());
    }
    let tokens = Lines(revived);
    Err(Refusal::RevokedTokens { tokens, dir })
}

/// The checksums of the tokens that the nodes and the gateways should accept, by their paths in the state directory.
pub(super) fn valid_tokens<'a>(goal: &Goal, state: &'a State) -> BTreeMap<&'a str, String> {
    let mut kept_nodes = Vec::from_iter(&state.slots);
    kept_nodes.retain(|node| Some(node.slot) != goal.replaced_slot());
    let mut tokens = BTreeMap::new();
    for (path, bytes) in state.files.iter().chain(&state.derived) {
        let Some((dir, name)) = path.split_once('/') else {
            continue;
        };
        let is_for_gateway = dir.starts_with("client-") && name.starts_with("bearer");
        let is_for_node = kept_nodes.iter().any(|node| node.dir == dir);
        if is_token(name) && (is_for_gateway || is_for_node) {
            tokens.insert(path.as_str(), layout::sha256(bytes));
        }
    }
    tokens
}

/// Adds the tokens that some host has, but the state directory no longer does, to its list of revoked ones.
pub(super) fn note_new_revocations(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>) {
    let valid = valid_tokens(cluster.goal, cluster.state);
    let mut list = String::new();
    for line in cluster.state.text(REVOKED_FILE).lines() {
        list += &format!("{line}\n");
    }
    for Token { path, sha256 } in cluster.hosts.values().flatten().flat_map(Facts::tokens) {
        let is_valid = valid.values().any(|valid| valid == sha256);
        if layout::is_sha256(sha256) && !is_valid && !is_listed(&list, sha256) {
            list += &format!("{sha256} {}\n", path.escape_debug());
        }
    }
    if !list.is_empty() {
        plan.save(REVOKED_FILE.into(), list);
    }
}

/// One line for each node or gateway that a revocation may not have reached.
pub(in crate::plan) fn outdated_hosts(cluster: &Cluster<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    for host in cluster.active_hosts() {
        // The status reports a replaced node as such.
        if !host.target.is_gateway() && old_copy::unlisted_successor(cluster, host.index).is_some()
        {
            continue;
        }
        if host.target.is_gateway()
            && let Some(reason) = gateways::revocation(cluster, host.gateway_line())
        {
            lines.push(format!("{host}: {reason}"));
        } else if has_missed_deployment(cluster, host) {
            lines.push(format!(
                "{host} has missed a deployment, and may accept revoked tokens; run make deploy"
            ));
        }
    }
    lines
}

/// Whether the host has an older serial than another, has yet to load its files, or has a token that a current state
/// directory lacks.
fn has_missed_deployment(cluster: &Cluster<'_>, host: Host<'_>) -> bool {
    let latest = records(cluster.state, cluster.hosts)
        .iter()
        .map(|record| record.serial)
        .max();
    let has_older_serial = host
        .record
        .as_ref()
        .is_some_and(|record| Some(record.serial) < latest);
    if has_older_serial || host.is_reload_due() || host.is_restart_due() {
        return true;
    }
    if latest.is_none() || cluster.freshness != Freshness::Current {
        return false;
    }
    let valid = valid_tokens(cluster.goal, cluster.state);
    // A gateway presents its `client.token`, but accepts only its bearer tokens.
    let mut accepted =
        (host.tokens()).filter(|token| !host.target.is_gateway() || token.path.contains("/bearer"));
    accepted.any(|token| valid.values().all(|valid| valid != token.sha256))
}

/// Whether a line of the list of revoked tokens starts with this checksum. The rest of a line comes from a host.
fn is_listed(list: &str, sha256: &str) -> bool {
    list.lines().any(|line| line.starts_with(sha256))
}
