//! `ticketing cluster add-node`

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use ticketing_console::args::values::number;
use ticketing_core::address::{Address, Host};
use ticketing_node::config::{Config, Origin};
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::{DataDir, FIXED_SIZE, INCARNATION_FILE, NodeId, RETIRED_FILE};
use toml_edit::{Array, value};

use super::certificates::{self, Authority};
use super::file::{AddedNode, ClusterFile, Node};
use super::members::{self, Membership};
use super::node_dir::{
    CONFIG_FILE, config_flag, lock, make_secret_dir, parent, print_start_commands, write_file,
};
use super::template::Template;
use super::{new_member, origin, random_id};
use crate::{Failure, node_config, slot};

const PASS_FROM: &str = "pass --from with the ticketing.toml in a current member's directory, or in \
                         a copy of that directory without its data";

/// Create the directory for a replacement node, with a new node ID and an empty log.
///
/// The node gets the settings, tokens and credentials of a current member.
#[derive(Debug, clap::Args)]
pub(crate) struct AddNode {
    /// The directory created by `cluster init`.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The slot that the new node will take over.
    #[arg(long, value_name = "K", value_parser = slot)]
    slot: u8,
    /// The ticketing.toml of the member to copy [default: that of the current members in DIR, which
    /// must agree].
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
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
    let mut cluster = origin::load_checked(&args.dir)?;
    let slot = usize::from(args.slot);
    let (Some(client), Some(peer), Some(admin)) = (
        cluster.client_addrs.get(slot),
        cluster.peer_addrs.get(slot),
        cluster.admin_addrs.get(slot),
    ) else {
        return Err(Failure::bad_usage(format!(
            "--slot {slot}: this cluster has slots 0 to {}; {FIXED_SIZE}",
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
    let members = members::classify(&args.dir, &cluster);
    let template = match &args.from {
        Some(path) => given_template(node_config(path)?, &cluster, &members)?,
        None => common_template(args, &members)?,
    };
    let admin_host = match template.address("admin") {
        Some(admin) if !admin.host.is_loopback() && !admin.host.is_wildcard() => host,
        _ => &free_admin.host,
    };
    let node_id = NodeId(random_id()?);
    let node = AddedNode {
        slot: args.slot,
        node_id: node_id.to_string(),
        client_addr: host.with_port(client.port),
        peer_addr: host.with_port(args.peer_port.unwrap_or(free_peer.port)),
        admin_addr: admin_host.with_port(args.admin_port.unwrap_or(free_admin.port)),
    };
    let cluster_id = cluster.id();
    let config = config_for(&node, &template, &members, cluster.peer_addrs.len())?;
    let config = Origin {
        cluster_id,
        node_id,
    }
    .stamp(&config);
    let has_tls = ["tls.key_file", "peers.tls.key_file"].map(|it| template.get(it).is_some());
    let authority = Authority::load(&args.dir)?.filter(|_| has_tls.contains(&true));
    if authority.is_some() {
        certificates::check_same_ca(&args.dir, parent(&template.path))?;
    }

    let dir = args.dir.join(format!("slot-{slot}-{:.8}", node.node_id));
    make_secret_dir(&dir)?;
    let fill = || {
        if let Some(authority) = authority {
            authority.issue_first(&dir, host)?;
        }
        // This replaces the CA bundle with the one that the members trust.
        template.copy_files(&dir)?;
        write_file(&dir, CONFIG_FILE, config, 0o644)?;
        let member = new_member(cluster_id, node_id, None);
        DataDir::create_member(&Fs::os(), &dir.join("data"), &member).map_err(Failure::failed)
    };
    fill().inspect_err(|_| drop(fs::remove_dir_all(&dir)))?;
    let peer = node.peer_addr.clone();
    cluster.added.push(node);
    cluster.store(&args.dir)?;

    for warning in warnings(&template, &dir) {
        ticketing_console::report(format_args!("ticketing: warning: {warning}"));
    }
    outln!(
        "created node {node_id} for slot {slot} from {} in {}",
        template.path.display(),
        dir.display()
    );
    if args.from.is_none() && !template.has_data_file(INCARNATION_FILE) {
        outln!(
            "# If you have changed settings or tokens only on the hosts, repeat this with --from."
        );
    }
    print_start_commands(&[(dir, peer.host.clone())]);
    // The node being replaced may be down, so go through another slot.
    let others = members.iter().filter(|it| it.0.slot != args.slot);
    if let Some((other, _)) = others.min_by_key(|it| it.1) {
        let config = config_flag(&args.dir.join(&other.dir_name), &other.peer.host);
        outln!("ticketing member add-learner --node-id {node_id} --peer-addr {peer} {config}");
        outln!("ticketing member replace --slot {slot} --node-id {node_id} {config}");
    }
    Ok(())
}

fn given_template(
    path: &Path,
    cluster: &ClusterFile,
    members: &[(Node, Membership)],
) -> Result<Template, Failure> {
    let Some(id) = origin::node_of(path, cluster)? else {
        return Err(Failure::at(
            path,
            format!(
                "cannot tell which cluster this node belongs to; if `ticketing status --json` on it shows this \
             cluster, add the line `# Node NODE_ID of cluster {}.`",
                cluster.cluster_id
            ),
        ));
    };
    let template = Template::read(path)?;
    if template.has_data_file(RETIRED_FILE)
        || members
            .iter()
            .any(|it| it.0.id == id && it.1 == Membership::None)
    {
        let problem = format!(
            "this node is retired or never joined, so its tokens may be stale; {PASS_FROM}"
        );
        return Err(Failure::at(path, problem));
    }
    Ok(template)
}

/// The config of the most reliable members that have one here.
fn common_template(args: &AddNode, members: &[(Node, Membership)]) -> Result<Template, Failure> {
    let mut by_rank = BTreeMap::<_, Vec<_>>::new();
    for (node, membership) in members.iter().filter(|it| it.1 != Membership::None) {
        let config = args.dir.join(&node.dir_name).join(CONFIG_FILE);
        // The node being replaced may have been down during a rotation, so it is no better than an unknown one.
        let rank = if node.slot == args.slot {
            Membership::Unknown
        } else {
            *membership
        };
        if config.exists() {
            by_rank.entry(rank).or_default().push(config);
        }
    }
    let (_, configs) = by_rank.pop_first().ok_or_else(|| {
        let problem = format!("found no {CONFIG_FILE} of a current member; {PASS_FROM}");
        Failure::at(&args.dir, problem)
    })?;
    let first = Template::read(&configs[0])?;
    for other in &configs[1..] {
        if let Some(name) = first.difference(&Template::read(other)?) {
            return Err(Failure::failed(format!(
                "{name} differs between {} and {}; make them equal, or {PASS_FROM}",
                parent(&first.path).display(),
                parent(other).display()
            )));
        }
    }
    Ok(first)
}

/// The template's config, with the slot, addresses and data directory of `node`.
fn config_for(
    node: &AddedNode,
    template: &Template,
    members: &[(Node, Membership)],
    slots: usize,
) -> Result<String, Failure> {
    let peers = template.get("peers.addresses").cloned();
    let peers = peers.and_then(|it| it.try_into::<Vec<Address>>().ok());
    let mut peers = peers.filter(|it| it.len() == slots).ok_or_else(|| {
        let problem =
            format!("peers.addresses must list this cluster's {slots} nodes; {PASS_FROM}");
        Failure::at(&template.path, problem)
    })?;
    // Nodes gossip their addresses, so the template may still list nodes that were replaced.
    for (member, _) in members
        .iter()
        .filter(|it| it.0.is_replacement() && it.1 < Membership::Unknown)
    {
        peers[usize::from(member.slot)] = member.peer.clone();
    }
    peers[usize::from(node.slot)] = node.peer_addr.clone();
    let listener = |name, address: &Address| match template.address(name) {
        Some(old) if old.host.is_wildcard() => value(old.host.with_port(address.port).to_string()),
        _ => value(address.to_string()),
    };
    let mut config = template.config.clone();
    config["slot"] = value(i64::from(node.slot));
    config["data_dir"] = value("data");
    config["listen"] = listener("listen", &node.client_addr);
    if config.contains_key("admin") {
        config["admin"] = listener("admin", &node.admin_addr);
    }
    config.remove("advertise");
    config["peers"]["listen"] = listener("peers.listen", &node.peer_addr);
    config["peers"]["addresses"] = value(Array::from_iter(peers.iter().map(Address::to_string)));
    Ok(config.to_string())
}

/// Lists the work that is left to the operator before the new node in `dir` can start.
fn warnings(template: &Template, dir: &Path) -> Vec<String> {
    let mut warnings = match Config::from_file(&dir.join(CONFIG_FILE)) {
        Ok(config) => config.deleted_token_warnings(),
        Err(problems) => vec![format!("the new node would not start yet: {problems}")],
    };
    let external = template.external.iter().map(|it| it.display());
    warnings.extend(external.map(|it| format!("{it} was not copied; the new host must have it")));
    if template.get("advertise").is_some() {
        warnings.push("advertise was not copied; set it to the new node's own address".to_owned());
    }
    warnings
}
