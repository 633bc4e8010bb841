//! The state of a host's node or gateway, which a run collects before each plan.

use std::collections::{BTreeMap, BTreeSet};

use ticketing_core::fatal::Fatal;

use super::version_at;
use crate::facts::{Config, Data, Facts, Machine, Process, Record, Signature};
use crate::goal::{Goal, Target};
use crate::host::HostError;
use crate::host::call::Call;
use crate::host::connection::Connection;
use crate::host::frames::Reply;
use crate::layout::OPT_DIR;

/// Part of the error after a crash with `durability = "memory"`. Its exit code has other causes too, and release 0.1.0
/// tells them apart only in its log.
pub(crate) const MEMORY_LOST: &str = "this node kept its log in memory only";

/// Collects all facts but the process's response, which [`super::query`] adds.
pub(crate) fn collect(
    connection: &Connection,
    goal: &Goal,
    target: Target,
    machine: &Machine,
) -> Result<Facts, HostError> {
    let service = target.service();
    let args = [
        service.name,
        &service.config_dir(),
        &service.unit_path(),
        OPT_DIR,
    ];
    let call = match goal.node(target) {
        Some(node) => Call::new("probe_node").args(args).arg(&node.data),
        None => Call::new("probe_gateway").args(args),
    };
    parse(&connection.run(&call)?, machine)
}

/// Reads the reply of `probe_node` or `probe_gateway`.
pub(crate) fn parse(reply: &Reply, machine: &Machine) -> Result<Facts, HostError> {
    let unit = Unit(reply.text("unit"));
    let config = reply.get("config").map(|text| Config::parse(&text));
    let used_dir = config
        .as_ref()
        .and_then(|config| config.data_dir.as_deref());
    let installed = BTreeSet::from_iter(reply.all("binary").filter_map(|path| version_at(&path)));
    Ok(Facts {
        machine: machine.clone(),
        has_user: reply.get("user").is_some(),
        is_enabled: unit.get("UnitFileState") == "enabled",
        is_active: !matches!(unit.get("ActiveState"), "inactive" | "failed" | ""),
        needs_daemon_reload: unit.get("NeedDaemonReload") == "yes",
        process: unit.has_process()?.then(|| parse_process(reply)),
        versions: &installed - &machine.damaged_versions,
        links: parse_links(reply),
        files: parse_files(reply)?,
        started: reply.get("started_config").map(|text| Config::parse(&text)),
        has_newer_unit: reply.get("newer_unit").is_some(),
        record: parse_record(reply)?,
        data: parse_data(reply, &unit, used_dir),
        client_config: reply.get("client_config"),
        unit_args: start_command(&reply.text("unit_file")),
        config,
    })
}

/// The output of `systemctl show`, with a line `NAME=VALUE` for each property.
struct Unit(String);

impl Unit {
    /// A missing property counts as empty.
    fn get(&self, name: &str) -> &str {
        let mut properties = self.0.lines().filter_map(|line| line.split_once('='));
        let found = properties.find(|(found, _)| *found == name);
        found.map_or("", |(_, value)| value)
    }

    fn has_process(&self) -> Result<bool, HostError> {
        match self.get("MainPID").parse::<u32>() {
            Ok(pid) => Ok(pid != 0),
            Err(_) => Err(HostError::Malformed("state of the service")),
        }
    }

    /// The reason for which the process `pid` has exited. `None` unless it was the unit's last, and had a fatal error.
    fn fatal_exit_of(&self, pid: &str) -> Option<Fatal> {
        /// With any other code, the status is a signal.
        const EXITED: &str = "1";
        let has_exited = self.get("MainPID") == "0" && self.get("ExecMainCode") == EXITED;
        if !has_exited || self.get("ExecMainPID") != pid {
            return None;
        }
        Fatal::from_code(self.get("ExecMainStatus").parse().ok()?)
    }
}

fn parse_process(reply: &Reply) -> Process {
    Process {
        version: version_at(&reply.text("executable")),
        args: reply.text("arguments").lines().map(str::to_owned).collect(),
        response: Err(HostError::Malformed("response of the process")),
    }
}

fn parse_links(reply: &Reply) -> BTreeMap<String, String> {
    let mut links = BTreeMap::new();
    for link in reply.all("link") {
        if let Some((path, target)) = link.split_once(' ') {
            links.insert(path.to_owned(), target.to_owned());
        }
    }
    links
}

/// Pairs each file with its line of `sha256sum` and its line of `stat`.
fn parse_files(reply: &Reply) -> Result<BTreeMap<String, Signature>, HostError> {
    let checksums = reply.text("checksums");
    let modes = reply.text("modes");
    let mut lines = checksums.lines().zip(modes.lines());
    let mut files = BTreeMap::new();
    for path in reply.all("file") {
        let signature = lines
            .next()
            .and_then(|(checksum, mode)| parse_signature(checksum, mode));
        files.insert(
            path.into_owned(),
            signature.ok_or(HostError::Malformed("checksums"))?,
        );
    }
    Ok(files)
}

/// `sha256sum` starts its line with a backslash if it has escaped the file's name.
fn parse_signature(checksum_line: &str, mode_line: &str) -> Option<Signature> {
    let (sha256, _) = checksum_line.trim_start_matches('\\').split_once(' ')?;
    let (mode, owner) = mode_line.split_once(' ')?;
    Some(Signature {
        sha256: sha256.to_owned(),
        mode: mode.to_owned(),
        owner: owner.to_owned(),
    })
}

fn parse_record(reply: &Reply) -> Result<Option<Record>, HostError> {
    let Some(json) = reply.get("record") else {
        return Ok(None);
    };
    serde_json::from_str(&json).map_err(|error| HostError::DamagedRecord(error.to_string()))
}

/// The state of each data directory. The node's last exit says something only about `used_dir`, which its config names.
fn parse_data(reply: &Reply, unit: &Unit, used_dir: Option<&str>) -> BTreeMap<String, Data> {
    let last_exit = unit.fatal_exit_of(reply.text("last_pid").trim());
    let has_lost_memory = reply.text("journal").contains(MEMORY_LOST);
    let mut all = BTreeMap::new();
    for dir in reply.all("data_dir") {
        let has_file = |name: &str| reply.contains("data_file", &format!("{dir}/{name}"));
        let exit = last_exit.filter(|_| used_dir == Some(&dir));
        let data = match exit {
            _ if has_file("retired") => Data::Retired,
            Some(Fatal::Corrupt) => Data::Damaged,
            Some(Fatal::DataDir) if has_lost_memory => Data::MemoryLost,
            _ if has_file("identity") => Data::Present,
            _ => Data::NoIdentity,
        };
        all.insert(dir.into_owned(), data);
    }
    all
}

/// The words of `ExecStart` in a unit file.
fn start_command(unit_file: &str) -> Vec<String> {
    let mut lines = unit_file.lines();
    let command = lines.find_map(|line| line.strip_prefix("ExecStart="));
    let words = command.unwrap_or_default().split_whitespace();
    words.map(str::to_owned).collect()
}
