//! The gateways' credentials, tokens and certificates in the state directory. No step here changes a host.

use std::collections::BTreeSet;

use ticketing_node::config::CredentialsFile;

use super::revocation;
use crate::gateway_credentials::{self, CREDENTIALS_FILE, SECRET_FILE};
use crate::inventory::{Gateway, Inventory};
use crate::layout::{HostFile, Service};
use crate::plan::{Cluster, PlanBuilder, Refusal, certificates, clients};
use crate::state::{Member, State, USED_FILE};
use crate::step::Edit;

/// Creates whatever the gateways lack, for one gateway in each plan, because the next may have the same credential.
pub(in crate::plan) fn prepare(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
) -> Result<(), Refusal> {
    let state = cluster.state;
    let inventory = &cluster.goal.inventory;
    check_unlisted_gateways(cluster, plan)?;
    let mut used = BTreeSet::from_iter(state.text(USED_FILE).lines());
    for gateway in &inventory.gateways {
        if let Some(remedy) = clients::advice_on_missing_ca(inventory, state) {
            return Err(Refusal::GatewaysLackCa { remedy });
        }
        if revocation(cluster, gateway).is_none() {
            prepare_one(inventory, state, plan, gateway)?;
            used.insert(&gateway.credential);
        }
        if plan.has_steps() {
            return Ok(());
        }
    }
    if !used.is_empty() {
        plan.save(USED_FILE.to_owned(), Vec::from_iter(used).join("\n") + "\n");
        create_derivation_secret(state, plan);
    }
    Ok(())
}

/// Creates the secret from which the gateways' own credentials derive, unless the state directory has one.
pub(super) fn create_derivation_secret(state: &State, plan: &mut PlanBuilder<'_>) {
    if gateway_credentials::secret(state).is_none() {
        let path = SECRET_FILE.to_owned();
        plan.edit(Edit::CreateToken { path });
    }
}

/// Warns of each deployed gateway that is no longer in the inventory: it keeps running, with a valid credential.
/// Refuses if a new line may be the same gateway under another name.
fn check_unlisted_gateways(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
) -> Result<(), Refusal> {
    let state = cluster.state;
    let listed_dirs = Vec::from_iter(cluster.goal.inventory.gateways.iter().map(Gateway::dir));
    for dir in state
        .files
        .keys()
        .filter_map(|path| path.strip_suffix("/placed"))
    {
        let Some(old_host) = dir.strip_prefix("gateway-") else {
            continue;
        };
        if listed_dirs.iter().any(|listed| listed == dir) {
            continue;
        }
        for host in cluster.active_gateways() {
            let new_dir = host.gateway_line().dir();
            if host.process.is_some() && !state.is_placed(&new_dir) {
                let old_host = old_host.to_owned();
                return Err(Refusal::on(
                    host,
                    Refusal::GatewayRenamed { old_host, new_dir },
                ));
            }
        }
        plan.warn(format!(
            "warning: the gateway on {old_host} is no longer in the inventory; there, run systemctl disable --now \
             ticketing-gateway and delete /etc/ticketing-gateway; then delete {dir} in the state directory"
        ));
    }
    Ok(())
}

/// Creates the gateway's credential, or else its bearer token and its certificate, if they are missing.
fn prepare_one(
    inventory: &Inventory,
    state: &State,
    plan: &mut PlanBuilder<'_>,
    gateway: &Gateway,
) -> Result<(), Refusal> {
    let client_dir = gateway.client_dir();
    if !state.has(&format!("{client_dir}/client.token")) {
        plan.edit(new_credential(inventory, gateway)?);
        return Ok(());
    }
    check_prefixes(state, gateway)?;
    let path = format!("{client_dir}/bearer.token");
    if state.files.get(&path).is_none_or(Vec::is_empty) {
        plan.edit(Edit::CreateToken { path });
    }
    certificates::certify_gateway(inventory, state, plan, gateway)
}

/// The edit that creates the gateway's credential, with the prefixes of the first line that gives it any.
fn new_credential(inventory: &Inventory, gateway: &Gateway) -> Result<Edit, Refusal> {
    let name = gateway.credential.clone();
    let mut lines = inventory.gateways.iter();
    match lines.find(|line| line.credential == name && !line.prefixes.is_empty()) {
        Some(line) => Ok(Edit::AddCredential {
            name,
            prefixes: line.prefixes.clone(),
        }),
        None => Err(Refusal::NoSuchCredential {
            host: gateway.login.host.clone(),
            name,
        }),
    }
}

/// Refuses a `prefix=` that differs from the existing credential's, because it would have no effect.
fn check_prefixes(state: &State, gateway: &Gateway) -> Result<(), Refusal> {
    let text = state.text(&state.slots[0].path(CREDENTIALS_FILE));
    let CredentialsFile(mut credentials) = toml::from_str(text).unwrap_or_default();
    let found = credentials
        .remove(&gateway.credential)
        .map(|entry| entry.prefixes)
        .unwrap_or_default();
    if gateway.prefixes.is_empty()
        || BTreeSet::from_iter(&gateway.prefixes) == BTreeSet::from_iter(&found)
    {
        return Ok(());
    }
    Err(Refusal::OtherPrefixes {
        host: gateway.login.host.clone(),
        name: gateway.credential.clone(),
        found,
        wanted: gateway.prefixes.clone(),
    })
}

/// Refuses a replacement that would lock a gateway out: it gives the nodes the secrets of `node`, but does not update
/// those with which the gateways connect.
pub(in crate::plan) fn check_gateways_can_connect(
    cluster: &Cluster<'_>,
    node: &Member,
) -> Result<(), Refusal> {
    for host in cluster.active_gateways() {
        if host.client_config.is_none() {
            continue;
        }
        let needed = connection_secrets(cluster.state, host.gateway_line(), node);
        if let Some(lacking) = needed.iter().find(|file| !file.is_on(&host)) {
            return Err(Refusal::GatewayLacksSecret {
                host: host.to_string(),
                file: lacking.path.replace(&Service::GATEWAY.path(""), ""),
                name: host.gateway_line().credential.clone(),
                deploy: cluster.goal.make("deploy"),
            });
        }
    }
    Ok(())
}

/// The CA certificates and the token that a gateway needs to connect to nodes that have the secrets of `node`.
fn connection_secrets(state: &State, gateway: &Gateway, node: &Member) -> Vec<HostFile> {
    let mut files = Vec::new();
    for (name, bytes) in state.files_in(&gateway.client_dir()) {
        if name.ends_with(".pem") || name.ends_with(".crt") {
            files.push(Service::GATEWAY.private_file(name, bytes));
        }
    }
    let credential = &gateway.credential;
    if let Some(application_token) = state
        .files
        .get(&node.path(&format!("credential-{credential}.token")))
    {
        let token = gateway_credentials::token(state, credential, application_token);
        files.push(Service::GATEWAY.private_file("client.token", &token));
    }
    files
}
