//! The properties of a host that a run collects once.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::UNIX_EPOCH;

use super::network::Network;
use super::version_at;
use crate::facts::{FileSystem, Machine};
use crate::formats::Formats;
use crate::goal::{Goal, Operation, Target};
use crate::host::HostError;
use crate::host::call::Call;
use crate::host::connection::Connection;
use crate::host::frames::Reply;
use crate::inventory::Listener;
use crate::layout::{self, OPT_DIR};

/// The versions that are installed on a host.
#[derive(Default)]
pub(crate) struct Binaries {
    pub intact: BTreeSet<String>,
    pub damaged: BTreeSet<String>,
}

/// Probes the target's host and its binaries. For an upgrade or a rollback, also asks those for their formats.
pub(crate) fn collect(
    connection: &Connection,
    goal: &Goal,
    target: Target,
) -> Result<Machine, HostError> {
    let listeners = goal.listeners(target);
    let data_parent = goal.node(target).map_or("/", |node| &node.data);
    let call = Call::new("probe_machine")
        .args([target.service().name, data_parent, OPT_DIR])
        .args(listeners.iter().map(|listener| &listener.address.host));
    let before_ms = now_ms();
    let reply = connection.run(&call)?;
    let mut machine = parse(&reply, &listeners, before_ms..=now_ms())?;

    let binaries = parse_binaries(&connection.run(&Call::new("probe_binaries").arg(OPT_DIR))?);
    machine.damaged_versions = binaries.damaged;
    if matches!(
        goal.operation,
        Operation::Upgrade { .. } | Operation::Rollback
    ) {
        machine.formats = query_formats(connection, binaries.intact);
    }
    Ok(machine)
}

/// Reads the reply of `probe_machine`. `during_ms` has this machine's times before and after the probe.
pub(crate) fn parse(
    reply: &Reply,
    listeners: &[Listener<'_>],
    during_ms: RangeInclusive<i64>,
) -> Result<Machine, HostError> {
    // Such a host is skipped, or else its first step would keep a revocation from the others.
    if !reply.contains("writable", "/etc") {
        return Err(HostError::ReadOnly);
    }
    let clock_ms = (reply.parse::<f64>("clock_s")? * 1000.0) as i64;
    let nearest_own_ms = clock_ms.max(*during_ms.start()).min(*during_ms.end());
    // On RHEL, sudo does not search /usr/local/bin. That is usually writable where /usr is not.
    let command_path = match reply.contains("writable", "/usr/bin") {
        true => "/usr/bin/ticketing",
        false => "/usr/local/bin/ticketing",
    };
    let io_uring_disabled = reply.get("io_uring_disabled");
    let package_status = reply.get("package");
    let (foreign_addresses, taken_addresses) = Network::parse(reply).unusable(listeners);
    Ok(Machine {
        id: reply.text("boot_id") + &reply.text("mount_namespace"),
        has_systemd: reply.get("systemd").is_some(),
        has_io_uring: io_uring_disabled.is_none_or(|value| value.trim() == "0"),
        has_package: package_status.is_some_and(|status| status != "not-installed"),
        open_files: reply.parse("open_files")?,
        data_file_system: parse_file_system(reply, "data_space")?,
        binary_file_system: parse_file_system(reply, "binary_space")?,
        clock_skew_ms: clock_ms - nearest_own_ms,
        foreign_addresses,
        taken_addresses,
        missing_tools: reply.all("missing_tool").map(String::from).collect(),
        command_path: command_path.to_owned(),
        other_command: other_command(reply),
        options_file: reply.get("options_file"),
        single_nodes: reply.all("single_node").map(String::from).collect(),
        damaged_versions: BTreeSet::new(),
        formats: BTreeMap::new(),
    })
}

/// Reads a line of `file_system_of`: the free blocks, their size, the type's magic number in hex, and its name.
fn parse_file_system(reply: &Reply, name: &'static str) -> Result<FileSystem, HostError> {
    const EXT4: &str = "ef53";
    const XFS: &str = "58465342";
    let text = reply.text(name);
    let [blocks, block_bytes, magic, type_name] = Vec::from_iter(text.splitn(4, ' '))[..] else {
        return Err(HostError::Malformed(name));
    };
    let number = |word: &str| word.parse::<u64>().map_err(|_| HostError::Malformed(name));
    Ok(FileSystem {
        name: type_name.to_owned(),
        is_ext4_or_xfs: magic == EXT4 || magic == XFS,
        free_mib: number(blocks)?.saturating_mul(number(block_bytes)?) >> 20,
    })
}

/// A `ticketing` command that is not the deployment's link.
fn other_command(reply: &Reply) -> Option<String> {
    let is_deployed = |command: &str| {
        let own_link = format!("{command} {OPT_DIR}/");
        reply
            .all("command_link")
            .any(|link| link.starts_with(&own_link))
    };
    let other = reply.all("command").find(|command| !is_deployed(command));
    other.map(String::from)
}

/// Reads the reply of `probe_binaries`. A binary is intact if it has the checksum that ends its version's name.
pub(crate) fn parse_binaries(reply: &Reply) -> Binaries {
    let mut binaries = Binaries::default();
    for line in reply.all("binary") {
        if let Some((sha256, path)) = line.split_once(' ')
            && let Some(version) = version_at(path)
        {
            match layout::version_has_checksum(&version, sha256) {
                true => binaries.intact.insert(version),
                false => binaries.damaged.insert(version),
            };
        }
    }
    binaries
}

/// Asks each of these installed binaries for its formats, and omits those that do not report them.
fn query_formats(connection: &Connection, versions: BTreeSet<String>) -> BTreeMap<String, Formats> {
    let mut all = BTreeMap::new();
    for version in versions {
        let ask = |args: &[&str]| {
            let call = Call::new("ask_binary").arg(layout::binary_path(&version));
            let reply = connection.run(&call.args(args)).ok()?;
            Some(reply.text("output"))
        };
        if let Some(formats) = Formats::query(ask) {
            all.insert(version, formats);
        }
    }
    all
}

fn now_ms() -> i64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64
}
