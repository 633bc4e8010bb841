//! The requirements for a host, which `docs/reference/deployment.md` lists.

use std::path::PathBuf;

use ticketing_core::address::Address;
use ticketing_raftlog::ClusterId;

use crate::inventory::Listener;
use crate::plan::{Cluster, Host, PlanBuilder, Refusal, data, gateways};
use crate::state::State;
use crate::step::Check;

/// With default settings, the log, the snapshots and the disk reserve take up to about 900 MiB.
const DATA_MIN_MIB: u64 = 2048;
const BINARY_MIN_MIB: u64 = 256;
/// Each client connection takes one file descriptor.
const OPEN_FILES_MIN: u64 = 16_384;
const CLOCK_SKEW_MAX_MS: i64 = 1000;
const SET_ASIDE: &str = "run systemctl disable --now ticketing and move /etc/ticketing aside";

/// Each message follows the host's name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unmet {
    #[error("systemd is not running; it is needed to manage the service")]
    NoSystemd,
    #[error("/opt has only {free_mib} MiB free; binaries need {BINARY_MIN_MIB}; free some")]
    BinarySpace { free_mib: u64 },
    #[error(
        "the Debian package manages this host; run apt-get purge ticketing, which stops its services and deletes their \
         configs and tokens, but not the data"
    )]
    Package,
    #[error("{address} is not an address of this host; set {name}=")]
    ForeignAddress {
        name: &'static str,
        address: Address,
    },
    #[error("the {name} address {address} is in use by another process; stop it, or set {name}=")]
    TakenAddress {
        name: &'static str,
        address: Address,
    },

    #[error(
        "io_uring is disabled; run sysctl -w kernel.io_uring_disabled=0 and persist it in /etc/sysctl.d"
    )]
    NoIoUring,
    #[error(
        "the open file limit is {limit}, below {OPEN_FILES_MIN}; run sysctl -w fs.nr_open=1048576"
    )]
    OpenFiles { limit: u64 },
    #[error("{dir} is on {file_system}; use ext4 or XFS, which guarantee preallocated space")]
    FileSystem { dir: String, file_system: String },
    #[error(
        "{dir} has only {free_mib} MiB free; a node needs {DATA_MIN_MIB}; free some, or set data="
    )]
    DataSpace { dir: String, free_mib: u64 },
    #[error("the clock differs from this machine's by {skew_ms} ms; synchronize both with NTP")]
    Clock { skew_ms: i64 },

    #[error("{path} would hide the deployed binary; remove it, and any other file of the archive")]
    OtherCommand { path: String },
    #[error(
        "the host has a node of cluster {id}, but there is no state directory {}; get its current copy, or name it in \
         a state line of the inventory. Only to give up that cluster, {SET_ASIDE}",
        dir.display()
    )]
    NoStateDir { id: ClusterId, dir: PathBuf },
    #[error(
        "the host has a node of another cluster ({id}); restore that cluster's state directory, or {SET_ASIDE}"
    )]
    OtherCluster { id: ClusterId },
    #[error("the host has a config that make deploy did not write; {SET_ASIDE}")]
    ManualConfig,
    #[error("the host still runs an earlier node; {SET_ASIDE}")]
    EarlierNode,

    #[error("{tool} is missing; install it, because a gateway needs it")]
    MissingTool { tool: String },
    #[error(
        "a deployed gateway ignores the OPTIONS in {file}; move those flags to its line in the inventory"
    )]
    GatewayOptions { file: String },
    #[error(
        "the host has a gateway of another cluster; run systemctl disable --now ticketing-gateway and move \
         /etc/ticketing-gateway aside"
    )]
    OtherGateway,
}

/// Checks that no single node on the host has locks or rooms that a new member would lose. This must precede [`unmet`],
/// whose remedies would remove such a node's config.
pub(in crate::plan) fn check_single_nodes(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    host: Host<'_>,
) {
    if data::has_slots_data(cluster, host) {
        return;
    }
    for dir in &host.machine.single_nodes {
        let check = Check::SingleNode {
            dir: dir.clone(),
            cluster_id: cluster
                .state
                .cluster_id()
                .map(|id| id.to_string())
                .unwrap_or_default(),
        };
        plan.check(host, check);
    }
}

/// A refusal for each requirement that one of these hosts does not meet.
pub(in crate::plan) fn unmet(cluster: &Cluster<'_>, hosts: &[Host<'_>]) -> Vec<Refusal> {
    let mut refusals = Vec::new();
    for &host in hosts {
        let mut all = unmet_for_any_service(host);
        all.extend(match host.target.is_gateway() {
            true => unmet_for_gateway(cluster.state, host),
            false => unmet_for_node(cluster, host),
        });
        all.extend(unusable_addresses(
            host,
            &cluster.goal.listeners(host.target),
        ));
        refusals.extend(all.into_iter().map(|unmet| Refusal::on(host, unmet)));
    }
    refusals
}

fn unmet_for_any_service(host: Host<'_>) -> Vec<Unmet> {
    let machine = &host.machine;
    let mut unmet = Vec::new();
    if !machine.has_systemd {
        unmet.push(Unmet::NoSystemd);
    }
    let free_mib = machine.binary_file_system.free_mib;
    if free_mib < BINARY_MIN_MIB {
        unmet.push(Unmet::BinarySpace { free_mib });
    }
    if machine.has_package {
        unmet.push(Unmet::Package);
    }
    unmet
}

/// The listeners whose address is not the host's, or is in use there.
fn unusable_addresses(host: Host<'_>, listeners: &[Listener<'_>]) -> Vec<Unmet> {
    let mut unmet = Vec::new();
    for &Listener { name, address } in listeners {
        let address = address.clone();
        if host.machine.foreign_addresses.contains(&address) {
            unmet.push(Unmet::ForeignAddress { name, address });
        } else if host.machine.taken_addresses.contains(&address) {
            unmet.push(Unmet::TakenAddress { name, address });
        }
    }
    unmet
}

fn unmet_for_node(cluster: &Cluster<'_>, host: Host<'_>) -> Vec<Unmet> {
    let machine = &host.machine;
    let dir = &cluster.goal.inventory.nodes[host.index].data;
    let gets_new_node =
        cluster.goal.replacement().is_some() || !data::has_slots_data(cluster, host);
    let mut unmet = Vec::new();
    if !machine.has_io_uring {
        unmet.push(Unmet::NoIoUring);
    }
    if machine.open_files < OPEN_FILES_MIN {
        unmet.push(Unmet::OpenFiles {
            limit: machine.open_files,
        });
    }
    if !machine.data_file_system.is_ext4_or_xfs {
        unmet.push(Unmet::FileSystem {
            dir: dir.clone(),
            file_system: machine.data_file_system.name.clone(),
        });
    }
    if gets_new_node && machine.data_file_system.free_mib < DATA_MIN_MIB {
        unmet.push(Unmet::DataSpace {
            dir: dir.clone(),
            free_mib: machine.data_file_system.free_mib,
        });
    }
    if machine.clock_skew_ms.abs() > CLOCK_SKEW_MAX_MS {
        unmet.push(Unmet::Clock {
            skew_ms: machine.clock_skew_ms,
        });
    }
    // The package is reported already, and its own remedy removes its files.
    if !machine.has_package {
        unmet.extend(other_installation(cluster, host, gets_new_node));
    }
    unmet
}

/// Finds an installation of Ticketing on a node's host that is not this cluster's.
fn other_installation(cluster: &Cluster<'_>, host: Host<'_>, gets_new_node: bool) -> Option<Unmet> {
    if let Some(path) = host.machine.other_command.clone() {
        return Some(Unmet::OtherCommand { path });
    }
    match host.origin().map(|origin| origin.cluster_id) {
        Some(id) if cluster.state.slots.is_empty() => {
            let dir = cluster.goal.inventory.state_dir.clone();
            Some(Unmet::NoStateDir { id, dir })
        }
        Some(id) if Some(id) != cluster.state.cluster_id() => Some(Unmet::OtherCluster { id }),
        None if host.config.is_some() => Some(Unmet::ManualConfig),
        // It would keep the ports, and the new node would never be started.
        None if host.is_active && gets_new_node => Some(Unmet::EarlierNode),
        _ => None,
    }
}

fn unmet_for_gateway(state: &State, host: Host<'_>) -> Vec<Unmet> {
    let mut unmet = Vec::new();
    for tool in host.machine.missing_tools.iter().cloned() {
        unmet.push(Unmet::MissingTool { tool });
    }
    if let Some(file) = host.machine.options_file.clone() {
        unmet.push(Unmet::GatewayOptions { file });
    }
    if gateways::is_own(state, host) == Some(false) {
        unmet.push(Unmet::OtherGateway);
    }
    unmet
}
