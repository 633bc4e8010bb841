//! The files of a node's host.

use ticketing_node::config::NodeConfig;

use super::{CONFIG, HostFile, STARTED_CONFIG, Service, TRIAL, is_reloadable};
use crate::facts::Config;
use crate::goal::Goal;
use crate::inventory::Inventory;
use crate::state::{Member, State};

/// The node's secrets, config and unit, in the order in which to write them: the config names the secrets, and the node
/// may restart in between. During a replacement, `inventory` may be the one from before it.
pub(crate) fn node_files(
    goal: &Goal,
    inventory: &Inventory,
    state: &State,
    node: &Member,
) -> Vec<HostFile> {
    let mut files = Vec::new();
    for (name, bytes) in state.files_for_host(&node.dir) {
        if is_reloadable(name) {
            files.push(Service::NODE.private_file(name, bytes));
        }
    }
    files.push(HostFile::public(
        CONFIG,
        node_config(inventory, state, node),
    ));
    let unit = node_unit(&goal.node_unit, &inventory.nodes[node.slot].data);
    files.push(HostFile::public(Service::NODE.unit_path(), unit));
    files
}

/// Copies of the files in a node's config directory, under other names, with which new settings can be tried.
pub(crate) fn trial_files(files: &[HostFile]) -> Vec<HostFile> {
    let dir = Service::NODE.path("");
    let names = Vec::from_iter(files.iter().filter_map(|file| file.path.strip_prefix(&dir)));
    let mut copies = files.to_vec();
    copies.retain(|file| file.path.starts_with(&dir));
    for copy in &mut copies {
        if copy.path.ends_with(".toml") {
            copy.bytes = refer_to_trial_files(&String::from_utf8_lossy(&copy.bytes), &names).into();
        }
        copy.path += TRIAL;
    }
    copies
}

/// Makes each string in a TOML file that is one of the `names` name that file's trial copy instead.
fn refer_to_trial_files(toml: &str, names: &[&str]) -> String {
    let mut toml = toml.to_owned();
    for name in names {
        let renamed = format!("'{name}{TRIAL}'");
        toml = toml.replace(&format!("'{name}'"), &renamed);
        toml = toml.replace(&format!("\"{name}\""), &renamed);
    }
    toml
}

/// The text of the node's `ticketing.toml`: the operator's settings, the deployment's defaults and the addresses.
pub(crate) fn node_config(inventory: &Inventory, state: &State, node: &Member) -> String {
    let mut settings = inventory.settings.clone();
    // A deployed node has its host to itself.
    settings.entry("cores").or_insert("pinned".into());
    for (key, is_on) in [
        ("require_read_token", !keeps_open_reads(state, node)),
        ("allow_cleartext", inventory.is_cleartext),
        ("admin_tls", inventory.tls().on_client_port),
    ] {
        if is_on {
            settings.entry(key).or_insert(true.into());
        }
    }
    let line = &inventory.nodes[node.slot];
    let config = NodeConfig {
        origin: node.origin,
        slot: node.slot,
        listen: &line.client,
        admin: &line.admin,
        peers: &Vec::from_iter(inventory.nodes.iter().map(|node| node.peer.clone())),
        data_dir: &node.data_dir(&line.data),
        has_file: &|name| state.has(&node.path(name)),
        uses_cluster_ca: inventory.uses_cluster_ca(),
        settings,
    };
    format!("# {}\n{config}", Config::NOTICE)
}

/// Whether the cluster grew from a single node that served its metrics without a token. Those scrapers keep working.
fn keeps_open_reads(state: &State, node: &Member) -> bool {
    let first_config = state.text(&node.path("ticketing.toml"));
    state.has_grown
        && !first_config.is_empty()
        && !first_config.contains("\nrequire_read_token = true")
}

/// Adapts the Debian package's unit to a deployed node whose data is below `data_parent`.
fn node_unit(packaged: &str, data_parent: &str) -> String {
    // The lines in between prepare the package's own directories, and install its data at the first start.
    let (head, rest) = packaged.split_once("# Lets the node").unwrap_or_default();
    let (_, tail) = (rest.split_once("=-/etc/ticketing-state\n")).unwrap_or_default();
    // `check-config` runs the unit's ExecStartPre lines too, but no other commands.
    let copy_config = format!("ExecCondition=-+install -m 644 {CONFIG} {STARTED_CONFIG}");
    format!("{head}{copy_config}\n{tail}")
        .replace(
            &mount_units("/var/lib/ticketing"),
            &mount_units(data_parent),
        )
        .replace("=-/var/lib/ticketing", &format!("=-{data_parent}"))
        .replace("=/usr/bin/", &format!("={}/", Service::NODE.link))
}

/// The names of the mount units of `path` and of its parents, such as `srv.mount srv-data.mount`. systemd.unit(5) has
/// the rules for escaping.
fn mount_units(path: &str) -> String {
    let mut name = String::new();
    let mut units = Vec::new();
    for component in path.split('/').skip(1) {
        let escaped = component.replace('-', r"\x2d");
        name = match escaped.strip_prefix('.') {
            _ if !name.is_empty() => format!("{name}-{escaped}"),
            Some(rest) => format!(r"\x2e{rest}"),
            None => escaped,
        };
        units.push(format!("{name}.mount"));
    }
    units.join(" ")
}
