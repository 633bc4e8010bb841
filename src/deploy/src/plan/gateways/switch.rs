//! Moves gateways from their application's token to a [gateway credential](crate::gateway_credentials) in an upgrade.
//!
//! An upgraded leader serves rooms only to a gateway credential, and a node of any release accepts one. So the nodes
//! get the credential first, then the gateways restart with it, and only then does a node restart.

use ticketing_core::auth::credentials::is_gateway_name;

use super::{revocation, secrets, wanted_files};
use crate::gateway_credentials::CREDENTIALS_FILE;
use crate::layout::{self, HostFile, Service};
use crate::plan::install::{self, Install, Scope};
use crate::plan::serial::{self, Freshness};
use crate::plan::{Cluster, Host, PlanBuilder, Refusal};
use crate::state::{State, is_token};
use crate::step::Change;

const TOKEN_FILE: &str = "client.token";

/// Completes the state directory for the switch, if one is due. Refuses if it would deploy any other change of tokens.
pub(in crate::plan) fn prepare(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
) -> Result<(), Refusal> {
    let gateways = unswitched(cluster);
    if gateways.is_empty() {
        return Ok(());
    }
    if cluster.freshness == Freshness::Outdated {
        return Err(Refusal::SwitchFromOldCopy);
    }
    let refusal = |host: Host<'_>| Refusal::SwitchWithOtherTokens {
        host: host.to_string(),
        deploy: cluster.goal.make("deploy"),
    };
    for install in token_installs(cluster) {
        if has_other_tokens(cluster.state, &install) {
            return Err(refusal(install.host));
        }
    }
    for gateway in gateways {
        if !has_application_token(cluster.state, gateway) {
            return Err(refusal(gateway));
        }
    }
    secrets::create_derivation_secret(cluster.state, plan);
    Ok(())
}

/// Gives the nodes the gateways' credentials, and then the gateways their tokens. A gateway's restart marker shows that
/// it has yet to use its new one.
pub(in crate::plan) fn write_credentials(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
) -> Result<(), Refusal> {
    let gateways = unswitched(cluster);
    if gateways.is_empty() {
        return Ok(());
    }
    install::update(cluster, plan, &token_installs(cluster), Scope::FilesOnly)?;
    serial::record::record_new_serial(cluster, plan);
    for gateway in gateways {
        let marker = HostFile::public(Service::GATEWAY.restart_marker(), "");
        plan.change(gateway, Change::Write(marker));
        for file in wanted_files(cluster, gateway) {
            if file.path == Service::GATEWAY.path(TOKEN_FILE) {
                plan.change(gateway, Change::Write(file));
            }
        }
    }
    plan.require_fresh_facts();
    Ok(())
}

/// Whether a gateway has yet to restart with its new token, or has done so in this run.
pub(in crate::plan) fn is_in_progress(cluster: &Cluster<'_>) -> bool {
    let is_switching = |gateway: &Host<'_>| {
        gateway.is_restart_due() || cluster.progress.has_restarted(gateway.target)
    };
    !unswitched(cluster).is_empty() || cluster.active_gateways().iter().any(is_switching)
}

/// The installed gateways whose token belongs to no gateway credential of the nodes.
fn unswitched<'a>(cluster: &Cluster<'a>) -> Vec<Host<'a>> {
    let derived_prefix = Service::NODE.path("credential-gateway-");
    let mut derived_checksums = Vec::new();
    for node in cluster.active_nodes() {
        let derived = node
            .facts
            .tokens()
            .filter(|token| token.path.starts_with(&derived_prefix));
        derived_checksums.extend(derived.map(|token| token.sha256));
    }
    let mut gateways = cluster.active_gateways();
    gateways.retain(|gateway| {
        let line = gateway.gateway_line();
        let token = gateway.files.get(&Service::GATEWAY.path(TOKEN_FILE));
        let has_underived_token =
            token.is_some_and(|token| !derived_checksums.contains(&&*token.sha256));
        has_underived_token
            && !is_gateway_name(&line.credential)
            && revocation(cluster, line).is_none()
    });
    gateways
}

/// Whether the gateway has the token that the state directory has for its application.
fn has_application_token(state: &State, gateway: Host<'_>) -> bool {
    let token = state.text(&format!(
        "{}/{TOKEN_FILE}",
        gateway.gateway_line().client_dir()
    ));
    Service::GATEWAY
        .private_file(TOKEN_FILE, token.as_bytes())
        .is_on(&gateway)
}

/// The nodes with only their tokens and credentials, because an upgrade applies no new settings.
fn token_installs<'a>(cluster: &Cluster<'a>) -> Vec<Install<'a>> {
    let mut installs = Install::all(cluster, &cluster.goal.inventory);
    for install in &mut installs {
        install.files.retain(|file| is_token(&file.path));
    }
    installs
}

/// Whether the tokens on the node's host differ from the state directory's in more than the derived credentials.
fn has_other_tokens(state: &State, install: &Install<'_>) -> bool {
    let Install { node, host, files } = install;
    let is_on_host = |name: &str, bytes: &[u8]| Service::NODE.private_file(name, bytes).is_on(host);
    // An interrupted switch has written the list with the derived credentials.
    let derived_list = state.derived.get(&node.path(CREDENTIALS_FILE));
    let has_derived_list = derived_list.is_some_and(|list| is_on_host(CREDENTIALS_FILE, list));
    for (name, bytes) in state.tokens(node) {
        let is_current = is_on_host(name, bytes) || (name == CREDENTIALS_FILE && has_derived_list);
        if !is_current {
            return true;
        }
    }
    !layout::revoked_files(host, files).is_empty()
}
