//! Brings the files on the gateways' hosts up to date.

use super::{restart, wanted_files};
use crate::layout::{self, CLIENT_CONFIG, HostFile, SHARED_ARCHIVE, Service};
use crate::plan::{Cluster, Host, PlanBuilder, Refusal, binaries, serial};
use crate::state::Placement;
use crate::step::{Change, Check};

/// How a gateway comes to use its new files, from the least disruptive way to the most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Activation {
    None,
    Reload,
    Restart,
}

/// Has the binary check each gateway's files and flags on this machine.
pub(in crate::plan) fn check_files(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>) {
    for host in cluster.active_gateways() {
        let line = host.gateway_line();
        let mut args = layout::gateway_args(&cluster.goal.inventory, cluster.state, line);
        args.push("--check".to_owned());
        let check = Check::Files {
            files: wanted_files(cluster, host),
            source_dir: line.client_dir(),
            args,
        };
        plan.check(host, check);
    }
}

/// Updates the gateways one at a time. An installed one keeps its binary, and a new one gets `version`.
pub(in crate::plan) fn update(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    version: &str,
) -> Result<(), Refusal> {
    for host in restart::in_order(cluster) {
        // Without a config, any binary is left from another gateway.
        let installed_version = host
            .known_version()
            .filter(|_| host.client_config.is_some());
        update_one(cluster, plan, host, installed_version.unwrap_or(version))?;
    }
    restart::await_restarted(cluster, plan);
    Ok(())
}

/// Writes one gateway's files, and reloads or restarts it. Files that need a restart wait until that is allowed.
fn update_one(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    host: Host<'_>,
    version: &str,
) -> Result<(), Refusal> {
    let changes = changes(cluster, host, version)?;
    let activation = activation(cluster, host, &changes);
    if !changes.is_empty() {
        if activation == Activation::Restart {
            restart::await_turn(cluster, plan, host);
        }
        serial::record::record_new_serial(cluster, plan);
        if let Some(marker) = activation.marker() {
            plan.change(host, Change::Write(HostFile::public(marker, "")));
        }
        plan.changes(host, changes);
    }
    let line = host.gateway_line();
    plan.save(
        format!("{}/placed", line.dir()),
        format!("{}\n", Placement::of(&line.login)),
    );
    match activation {
        Activation::None => {}
        Activation::Reload => plan.change(host, Change::Reload),
        Activation::Restart => {
            restart::await_turn(cluster, plan, host);
            restart::restart(plan, host, version);
        }
    }
    Ok(())
}

/// The changes that a gateway's host needs to run this version with the wanted files, in order.
pub(in crate::plan) fn changes(
    cluster: &Cluster<'_>,
    host: Host<'_>,
    version: &str,
) -> Result<Vec<Change>, Refusal> {
    let mut changes = Vec::new();
    if !host.has_user {
        changes.push(Change::AddUser);
    }
    changes.extend(binaries::link_changes(
        cluster,
        host,
        Service::GATEWAY.link,
        version,
    )?);
    // On a host with a node, the `ticketing` command is the node's binary.
    let command = &host.machine.command_path;
    if !host.links.contains_key(command) && host.machine.other_command.is_none() {
        changes.extend(host.link_change(command, Service::GATEWAY.linked_binary()));
    }
    if !HostFile::public(SHARED_ARCHIVE, &cluster.goal.shared_files[..]).is_on(&host) {
        changes.push(Change::Unpack);
    }
    changes.extend(host.file_changes(&wanted_files(cluster, host)));
    if !host.is_enabled {
        changes.push(Change::Enable);
    }
    Ok(changes)
}

/// The most disruptive activation that these changes need, or that an interrupted run has left due.
fn activation(cluster: &Cluster<'_>, host: Host<'_>, changes: &[Change]) -> Activation {
    let needs_start = host.process.is_none() && !cluster.progress.has_restarted(host.target);
    let mut needed = if needs_start || host.is_restart_due() {
        Activation::Restart
    } else if host.is_reload_due() {
        Activation::Reload
    } else {
        Activation::None
    };
    for change in changes {
        if let Change::Write(file) = change {
            needed = needed.max(activation_of_file(host, file));
        }
    }
    match needed {
        Activation::Reload if host.process.is_none() => Activation::None,
        needed => needed,
    }
}

/// A gateway reloads its bearer tokens, its certificate and its page. It reads any other file only when it starts.
fn activation_of_file(host: Host<'_>, file: &HostFile) -> Activation {
    const RELOADED: [&str; 3] = ["/bearer", "/gateway.", "/page.html"];
    if changes_only_addresses(host, file) {
        Activation::None
    } else if RELOADED.iter().any(|name| file.path.contains(name)) {
        Activation::Reload
    } else {
        Activation::Restart
    }
}

/// Whether `file` is a `client.toml` that differs from the host's only in the nodes' addresses. A running gateway
/// discovers those by itself.
fn changes_only_addresses(host: Host<'_>, file: &HostFile) -> bool {
    fn without_addresses(config: &str) -> Vec<&str> {
        config
            .lines()
            .filter(|line| !line.starts_with("connect"))
            .collect()
    }
    let Some(found) = host
        .client_config
        .as_ref()
        .filter(|_| file.path == CLIENT_CONFIG)
    else {
        return false;
    };
    without_addresses(found) == without_addresses(&String::from_utf8_lossy(&file.bytes))
}

impl Activation {
    /// The file that tells a rerun that this is still due.
    fn marker(self) -> Option<String> {
        match self {
            Self::None => None,
            Self::Reload => Some(Service::GATEWAY.reload_marker()),
            Self::Restart => Some(Service::GATEWAY.restart_marker()),
        }
    }
}
