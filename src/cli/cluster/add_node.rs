//! `ticketing cluster add-node`

use std::fs;
use std::path::{Path, PathBuf};

use ticketing_args::values::number;
use ticketing_core::address::Host;
use ticketing_raftlog::{ClusterId, NodeId};

use super::certificates::Authority;
use super::credential::{CREDENTIALS_FILE, inherit};
use super::file::{AddedNode, CLUSTER_FILE, ClusterFile};
use super::node_dir::{NodeDir, TOKENS, config_flag, lock};
use super::{new_member, random_id};
use crate::cli::{Failure, slot};

/// Create the directory for a replacement node, with a new node ID and an empty log.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct AddNode {
    /// The directory created by `cluster init`.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The slot that the new node will take over.
    #[arg(long, value_name = "K", value_parser = slot)]
    slot: u8,
    /// The new node's host name or IP address [default: that of the first node that had this slot].
    #[arg(long, value_name = "HOST", value_parser = Host::dialable)]
    host: Option<Host>,
    /// Port for connections between nodes [default: the replaced slot's peer port, increased by 100
    /// until unused].
    #[arg(long, value_name = "PORT", value_parser = number(1..=u16::MAX))]
    peer_port: Option<u16>,
    /// Port for metrics, health and status [default: chosen like --peer-port].
    #[arg(long, value_name = "PORT", value_parser = number(1..=u16::MAX))]
    admin_port: Option<u16>,
}

pub(super) fn run(args: &AddNode) -> Result<(), Failure> {
    let _locked = lock(&args.dir)?;
    let mut cluster = ClusterFile::load(&args.dir)?;
    let slot = usize::from(args.slot);
    let (Some(client), Some(peer), Some(admin)) = (
        cluster.client_addrs.get(slot),
        cluster.peer_addrs.get(slot),
        cluster.admin_addrs.get(slot),
    ) else {
        return Err(Failure::bad_usage(format!(
            "--slot {slot}: this cluster has slots 0 to {}",
            cluster.client_addrs.len().saturating_sub(1)
        )));
    };
    let host = args.host.as_ref().unwrap_or(&peer.host);
    let (peer, admin) = (host.with_port(peer.port), admin.clone());
    let (free_peer, free_admin) = match (args.peer_port, args.admin_port) {
        (Some(_), Some(_)) => (peer, admin),
        _ => cluster.free_ports(peer, admin).ok_or_else(|| {
            Failure::bad_usage(
                "no default port is available below 65536; pass --peer-port and --admin-port",
            )
        })?,
    };
    let peer_listen = host.with_port(args.peer_port.unwrap_or(free_peer.port));
    let admin_listen = free_admin
        .host
        .with_port(args.admin_port.unwrap_or(free_admin.port));
    let mut peers = cluster.peer_addrs.clone();
    peers[slot] = peer_listen.clone();
    let node_id = NodeId(random_id()?);
    let name = format!("slot-{slot}-{}", &node_id.to_string()[..8]);
    let tokens = read_tokens(&args.dir, cluster.client_addrs.len())?;
    let authority = Authority::load(&args.dir)?;
    if authority.is_none() && args.dir.join("ca.pem").exists() {
        ticketing_diagnostics::report(
            "ticketing: warning: there is no ca.key, so set up TLS for the new node yourself",
        );
    } else if authority.is_none() && !cluster.allow_cleartext && !host.is_loopback() {
        ticketing_diagnostics::report(
            "ticketing: warning: the cluster has no CA and the new node is not on loopback, so it \
             will not start until you set up TLS or set allow_cleartext",
        );
    }
    let node = NodeDir {
        dir: args.dir.join(name),
        slot,
        listen: host.with_port(client.port),
        admin: admin_listen.clone(),
        peers: &peers,
        tokens: &tokens,
        authority: authority.as_ref(),
        allow_cleartext: cluster.allow_cleartext,
    };
    let cluster_id = ClusterId::parse(&cluster.cluster_id).ok_or_else(|| {
        Failure::failed(format!(
            "{CLUSTER_FILE}: invalid cluster ID {:?}",
            cluster.cluster_id
        ))
    })?;
    node.make(&new_member(cluster_id, node_id, None))?;
    let dirs = cluster
        .nodes()
        .into_iter()
        .map(|it| args.dir.join(it.dir_name));
    let dirs = Vec::from_iter(dirs.filter(|it| it.join(super::CONFIG_FILE).exists()));
    if let Some(newest) = dirs.last() {
        inherit(newest, &node.dir)?;
        let credentials = |dir: &Path| fs::read(dir.join(CREDENTIALS_FILE)).ok();
        if let Some(other) = dirs
            .iter()
            .find(|it| credentials(it) != credentials(newest))
        {
            ticketing_diagnostics::report(format_args!(
                "ticketing: warning: copied {CREDENTIALS_FILE} from {}, but that of {} differs; \
                 check the copy for revoked credentials before you start the node",
                newest.display(),
                other.display()
            ));
        }
    }
    let made = node.dir.clone();
    cluster.added.push(AddedNode {
        slot: args.slot,
        node_id: node_id.to_string(),
        client_addr: node.listen,
        peer_addr: peer_listen.clone(),
        admin_addr: admin_listen,
    });
    cluster.store(&args.dir)?;
    outln!(
        "created node {node_id} for slot {slot} in {}",
        made.display()
    );
    outln!("ticketing serve {}", config_flag(&made, &peer_listen.host));
    // The node being replaced may be down, so go through the newest node of another slot. Prefer a slot
    // that was never replaced, because a replacement may have been abandoned.
    let was_replaced = |slot| cluster.added.iter().any(|it| it.slot == slot);
    let others = cluster
        .nodes()
        .into_iter()
        .filter(|it| it.slot != args.slot);
    if let Some(other) = others.max_by_key(|it| !was_replaced(it.slot)) {
        let config = config_flag(&args.dir.join(other.dir_name), &other.host);
        outln!(
            "ticketing member add-learner --node-id {node_id} --peer-addr {peer_listen} {config}"
        );
        outln!("ticketing member replace --slot {slot} --node-id {node_id} {config}");
    }
    Ok(())
}

/// Reads the cluster's secret tokens from any existing node's `slot-N` directory.
fn read_tokens(dir: &Path, slots: usize) -> Result<[Vec<u8>; 4], Failure> {
    let found = (0..slots).find_map(|slot| {
        let dir = dir.join(format!("slot-{slot}"));
        let read = |name: &str| fs::read(dir.join(name)).ok();
        Some([
            read(TOKENS[0])?,
            read(TOKENS[1])?,
            read(TOKENS[2])?,
            read(TOKENS[3])?,
        ])
    });
    found.ok_or_else(|| {
        Failure::failed(format!(
            "no {}/slot-K directory contains {}; restore one, because the new node needs the \
             same tokens",
            dir.display(),
            TOKENS.join(", ")
        ))
    })
}
