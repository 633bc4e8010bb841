//! The files that a host should have.

use sha2::{Digest as _, Sha256};
use ticketing_node::config::NodeConfig;
use toml_edit::{Array, DocumentMut, value};

use crate::facts::{Config, Facts};
use crate::goal::Goal;
use crate::inventory::{Gateway, Inventory, consists_of};
use crate::state::{Member, State, is_token};

/// Has a directory for each installed binary, to which the links point.
pub(crate) const VERSIONS: &str = "/opt/ticketing/versions";
/// The link to the version that `make rollback` installs.
pub(crate) const PREVIOUS: &str = "/opt/ticketing/previous";
/// Stays on the host once it is unpacked, and so shows which files are installed.
pub(crate) const SHARED_ARCHIVE: &str = "/opt/ticketing/shared.tar";
pub(crate) const CONFIG: &str = "/etc/ticketing/ticketing.toml";
/// The copy of its config that a deployed node's unit makes at each start. It has the addresses in use.
pub const STARTED_CONFIG: &str = "/etc/ticketing/started.toml";
pub(crate) const RECORD: &str = "/etc/ticketing/deployed.json";
pub(crate) const CLIENT_CONFIG: &str = "/etc/ticketing-gateway/client.toml";
/// Ends the names of the [`trial_files`].
pub(crate) const TRIAL: &str = ".deploy-trial";

#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Service {
    /// The name of the unit, its user and its directory in `/etc`.
    pub name: &'static str,
    /// The link to its binary. A node and a gateway on one host each have their own.
    pub link: &'static str,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct HostFile {
    pub path: String,
    pub bytes: Vec<u8>,
    /// Anyone may read root's files. The others are private.
    pub owner: &'static str,
}

impl Service {
    pub const NODE: Self = Self {
        name: "ticketing",
        link: "/opt/ticketing/current",
    };
    pub const GATEWAY: Self = Self {
        name: "ticketing-gateway",
        link: "/opt/ticketing/gateway",
    };

    pub fn path(self, file: &str) -> String {
        format!("/etc/{}/{file}", self.name)
    }

    pub fn unit_path(self) -> String {
        format!("/etc/systemd/system/{}.service", self.name)
    }

    /// Exists from before the first change that needs a reload until that reload, so a rerun knows of it.
    pub fn reload_marker(self) -> String {
        self.path("reload-due")
    }

    /// Likewise for a restart.
    pub fn restart_marker(self) -> String {
        self.path("restart-due")
    }

    pub fn private_file(self, (name, bytes): (&str, &[u8])) -> HostFile {
        let (path, bytes, owner) = (self.path(name), bytes.to_vec(), self.name);
        HostFile { path, bytes, owner }
    }
}

impl HostFile {
    pub fn public(path: impl Into<String>, bytes: impl Into<Vec<u8>>) -> Self {
        let (path, bytes, owner) = (path.into(), bytes.into(), "root");
        Self { path, bytes, owner }
    }

    pub fn mode(&self) -> &'static str {
        if self.owner == "root" { "644" } else { "600" }
    }

    /// Its entry in [`Facts::files`].
    pub fn signature(&self) -> String {
        format!("{} {} {}", sha256(&self.bytes), self.mode(), self.owner)
    }

    pub fn is_on(&self, host: &Facts) -> bool {
        host.files.get(&self.path) == Some(&self.signature())
    }
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

pub(crate) fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether `name` can be a directory in [`VERSIONS`]. The names that one host reports become links on the others.
pub(crate) fn is_version(name: &str) -> bool {
    consists_of(name, "._+-") && !name.starts_with('.')
}

/// Whether a running node applies the file's new contents without a restart.
pub(crate) fn is_reloadable(path: &str) -> bool {
    is_token(path) || matches!(path.rsplit_once('.'), Some((_, "pem" | "crt" | "key")))
}

/// The host's files that `wanted` revokes. Other files that the operator may have added are kept.
pub(crate) fn revoked_files(host: &Facts, wanted: &[HostFile]) -> Vec<String> {
    let mut paths = Vec::from_iter(host.files.keys().cloned());
    paths.retain(|path| is_token(path) || path.ends_with("/gateway.key"));
    paths.retain(|path| wanted.iter().all(|file| file.path != *path));
    paths
}

/// The secrets come before the config that names them, in case the node restarts in between.
pub(crate) fn node_files(
    goal: &Goal,
    lines: &Inventory,
    state: &State,
    node: &Member,
) -> Vec<HostFile> {
    let secrets = (state.files_for_host(&node.dir)).filter(|(name, _)| is_reloadable(name));
    let mut files = Vec::from_iter(secrets.map(|file| Service::NODE.private_file(file)));
    files.push(HostFile::public(CONFIG, node_config(lines, state, node)));
    let unit = node_unit(&goal.node_unit, &lines.nodes[node.slot].data);
    files.push(HostFile::public(Service::NODE.unit_path(), unit));
    files
}

/// Copies of a node's files with which new settings can be tried. The configs name the other copies.
pub(crate) fn trial_files(files: &[HostFile]) -> Vec<HostFile> {
    let (dir, mut copies) = (Service::NODE.path(""), files.to_vec());
    copies.retain(|file| file.path.starts_with(&dir));
    for copy in &mut copies {
        if copy.path.ends_with(".toml") {
            let mut text = String::from_utf8_lossy(&copy.bytes).into_owned();
            for name in files.iter().filter_map(|file| file.path.strip_prefix(&dir)) {
                let renamed = format!("'{name}{TRIAL}'");
                text = text.replace(&format!("'{name}'"), &renamed);
                text = text.replace(&format!("\"{name}\""), &renamed);
            }
            copy.bytes = text.into();
        }
        copy.path += TRIAL;
    }
    copies
}

pub(crate) fn node_config(inventory: &Inventory, state: &State, node: &Member) -> String {
    let (line, mut settings) = (&inventory.nodes[node.slot], inventory.settings.clone());
    // A cluster that grew from a single node keeps serving the local scrapers that had no token.
    let first = state.text(&node.path("ticketing.toml"));
    let had_open_reads = !first.is_empty() && !first.contains("\nrequire_read_token = true");
    // A deployed node has its host to itself.
    settings.entry("cores").or_insert("pinned".into());
    for (key, is_on) in [
        ("require_read_token", !(state.has_grown && had_open_reads)),
        ("allow_cleartext", inventory.is_cleartext),
        ("admin_tls", inventory.tls()[0]),
    ] {
        if is_on {
            settings.entry(key).or_insert(true.into());
        }
    }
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
    format!("{}\n{config}", Config::NOTICE)
}

/// Adapts the package's unit, whose first start installs the data, to data below `data`.
fn node_unit(packaged: &str, data: &str) -> String {
    let (head, rest) = packaged.split_once("# Lets the node").unwrap_or_default();
    let (_, tail) = (rest.split_once("=-/etc/ticketing-state\n")).unwrap_or_default();
    // systemd.unit(5) has the rules for escaping a path.
    let name = data[1..].replace('-', r"\x2d").replace('/', "-");
    let name = (name.strip_prefix('.')).map_or(name.clone(), |rest| format!(r"\x2e{rest}"));
    let parents = name.match_indices('-').map(|(end, _)| &name[..end]);
    let mounts = Vec::from_iter(parents.chain([&*name])).join(".mount ");
    // `check-config` runs the unit's ExecStartPre lines too, but no other commands.
    format!("{head}ExecCondition=-+install -m 644 {CONFIG} {STARTED_CONFIG}\n{tail}")
        .replace("var.mount var-lib.mount var-lib-ticketing", &mounts)
        .replace("=-/var/lib/ticketing", &format!("=-{data}"))
        .replace("=/usr/bin/", &format!("={}/", Service::NODE.link))
}

/// A gateway gets its credential's client directory with a token for gateways, and its own certificate. It gets no
/// secret of a node.
pub(crate) fn gateway_files(goal: &Goal, state: &State, gateway: &Gateway) -> Vec<HostFile> {
    let (service, has_tls) = (Service::GATEWAY, !goal.inventory.is_cleartext);
    let client =
        (state.files_for_host(&format!("client-{}", gateway.credential))).filter(|(name, _)| {
            *name == "client.toml" || (is_reloadable(name) && !name.ends_with(".key"))
        });
    let own = (state.files_in(&gateway.dir()))
        .filter(|(name, _)| has_tls && matches!(*name, "gateway.pem" | "gateway.key"));
    let page = gateway.template.as_deref().map(|page| ("page.html", page));
    let flags = gateway_flags(goal, state, gateway);
    let unit = String::from_iter(goal.gateway_unit.lines().map(|line| match line {
        _ if line.contains("libexec") || line.starts_with("Environment=") => String::new(),
        _ if line.starts_with("# To change") => format!("{}\n", Config::NOTICE),
        _ if line.starts_with("ExecStart=") => {
            format!("ExecStart={}/ticketing {flags}\n", service.link)
        }
        _ => format!("{line}\n"),
    }));
    let secrets = client.chain(own).chain(page);
    let mut files = Vec::from_iter(secrets.map(|file| service.private_file(file)));
    files.push(HostFile::public(service.unit_path(), unit));
    files
}

/// No flag contains a space.
pub(crate) fn gateway_flags(goal: &Goal, state: &State, gateway: &Gateway) -> String {
    let mut flags = format!("gateway --config client.toml --listen {}", gateway.listen);
    if let Some(rooms) = &gateway.rooms {
        flags += &format!(" --rooms-listen {rooms}");
    }
    for name in ["bearer.token", "bearer-previous.token"] {
        if state.has(&format!("client-{}/{name}", gateway.credential)) {
            flags += &format!(" --bearer-token-file {name}");
        }
    }
    // Also on loopback, where another account could take the port and receive the bearer token.
    flags += match goal.inventory.is_cleartext {
        true => " --allow-cleartext",
        false => " --tls-cert gateway.pem --tls-key gateway.key",
    };
    if gateway.template.is_some() {
        flags += " --rooms-template page.html";
    }
    flags.extend(gateway.flags.iter().map(|flag| format!(" {flag}")));
    flags
}

/// Updates a `client.toml`, and keeps what the operator has added. Returns `None` if it is malformed.
pub(crate) fn client_config(text: &str, inventory: &Inventory, state: &State) -> Option<String> {
    let mut config: DocumentMut = text.parse().ok()?;
    let addresses = inventory.nodes.iter().map(|node| node.client.to_string());
    config["connect"] = value(Array::from_iter(addresses));
    config["identity"] = value(&state.identity);
    config["token_file"] = value("client.token");
    config.entry("resume").or_insert(value(true));
    if inventory.uses_cluster_ca() {
        config.entry("tls_ca").or_insert(value("ca.pem"));
    } else if !inventory.tls()[0] {
        config.remove("tls_ca");
    }
    Some(config.to_string())
}
