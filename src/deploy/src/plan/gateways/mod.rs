//! The gateways: their secrets in the state directory, their files on the hosts, and their restarts.

pub(super) mod install;
pub(super) mod restart;
pub(super) mod secrets;
pub(super) mod switch;

use super::serial::Freshness;
use super::{Cluster, Host};
use crate::inventory::Gateway;
use crate::layout::{self, HostFile};
use crate::state::{State, USED_FILE};

/// Whether the host's gateway belongs to this cluster, or `None` if it has none that names a cluster.
pub(super) fn is_own(state: &State, host: Host<'_>) -> Option<bool> {
    let mut lines = host.client_config.as_ref()?.lines();
    let identity_line = lines.find(|line| line.starts_with("identity"))?;
    Some(!state.identity.is_empty() && identity_line.contains(&state.identity))
}

/// The files that the gateway's host should have.
pub(super) fn wanted_files(cluster: &Cluster<'_>, host: Host<'_>) -> Vec<HostFile> {
    layout::gateway_files(cluster.goal, cluster.state, host.gateway_line())
}

/// If the gateway's credential has been revoked, says so with the remedy. Such a gateway can never be ready, and
/// `prefix=` must not create the credential again. An old copy of the state directory cannot tell.
pub(super) fn revocation(cluster: &Cluster<'_>, gateway: &Gateway) -> Option<String> {
    let name = &gateway.credential;
    let was_used = cluster
        .state
        .text(USED_FILE)
        .lines()
        .any(|used| used == name);
    let has_token = cluster
        .state
        .has(&format!("{}/client.token", gateway.client_dir()));
    if !was_used || has_token || cluster.freshness == Freshness::Outdated {
        return None;
    }
    Some(format!(
        "its credential {name} was revoked; delete its line, or issue new tokens with ticketing credential add"
    ))
}
