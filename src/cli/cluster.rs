//! `ticketing cluster`: creates a cluster's identity and its node directories.

use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use certificates::Authority;
use clap::builder::TypedValueParser;
use file::ClusterFile;
use inherited::Inherited;
use node_dir::{CONFIG_FILE, NodeDir, TOKENS, make_secret_dir, print_start_commands};
use ticketing_console::args::values::{List, items, list, number};
use ticketing_console::overrides::overridable;
use ticketing_core::address::{Address, Host};
use ticketing_node::config::AdminAccess;
use ticketing_node::limits::SEGMENT_BYTES;
use ticketing_protocol::handshake::cluster_fingerprint;
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::raft::Config as Members;
use ticketing_raftlog::{ClusterId, DataDir, NewMember, NodeId, OpenError};

use super::Failure;

mod add_node;
mod certificates;
mod client_dir;
pub(super) mod credential;
mod file;
mod grow;
mod inherited;
mod members;
mod node_dir;
mod origin;
pub(super) mod setup;
mod template;

pub(super) const ADMIN_PORT: u16 = 7225;

/// Create the identity, config files and data directories of a cluster.
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    Init(Init),
    Fingerprint(Fingerprint),
    AddNode(add_node::AddNode),
    RenewCerts(certificates::Renew),
    #[command(hide = true)]
    CheckReplaceable(grow::CheckReplaceable),
}

/// Create a new cluster.
///
/// Writes one `slot-K` directory per node, with its config, tokens and data directory. Copy each to
/// its host, and the `client` directory to the clients.
#[derive(Debug, clap::Args)]
pub(super) struct Init {
    /// Output directory; must be empty or not exist.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Number of nodes: 3 or 5. It cannot be changed later.
    #[arg(long, value_name = "N", value_parser = voters)]
    nodes: usize,
    /// Start with the locks and rooms of a stopped single node, which can never start again. PATH is its
    /// ticketing.toml, whose tokens, credentials and limits are kept too, or its data directory. If the command is
    /// interrupted, run it again.
    #[arg(long, value_name = "PATH")]
    from: Option<PathBuf>,
    /// Each node's host name or IP address, in slot order [default: all on 127.0.0.1, where node K adds K to its
    /// port numbers].
    #[arg(long, value_name = "HOST", value_parser = list(Host::dialable))]
    hosts: Vec<List<Host>>,
    /// Port for client connections.
    #[arg(long, value_name = "PORT", default_value_t = 5225, value_parser = first_port())]
    client_port: u16,
    /// Port for connections between nodes.
    #[arg(long, value_name = "PORT", default_value_t = 6225, value_parser = first_port())]
    peer_port: u16,
    /// Port for metrics, health and status, on each node's loopback address.
    #[arg(long, value_name = "PORT", default_value_t = ADMIN_PORT, value_parser = first_port())]
    admin_port: u16,
    /// Create a CA and node certificates, and enable TLS on all ports [default, unless all hosts are
    /// loopback].
    #[arg(long)]
    tls: bool,
    /// Do without TLS on hosts other than loopback. Use it only on a trusted network.
    #[arg(long, conflicts_with = "tls")]
    allow_cleartext: bool,
}

/// Print the fingerprint that clients use to identify the cluster.
///
/// Fails if the directory has files of another cluster.
#[derive(Debug, clap::Args)]
pub(super) struct Fingerprint {
    /// The directory created by `cluster init`.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
}

fn voters(text: &str) -> Result<usize, &'static str> {
    let voters = text.trim().parse().ok().filter(|it| matches!(it, 3 | 5));
    voters.ok_or("must be 3 or 5")
}

/// Parses a port to which a slot may be added.
fn first_port() -> impl TypedValueParser<Value = u16> {
    number(1..=u16::MAX - u16::from(ticketing_protocol::limits::SLOT_MAX))
}

pub(super) fn run(command: &Command) -> Result<(), Failure> {
    match command {
        Command::Init(args) => init(args),
        Command::Fingerprint(args) => {
            outln!("{}", origin::load_checked(&args.dir)?.identity_fingerprint);
            Ok(())
        }
        Command::AddNode(args) => add_node::run(args),
        Command::RenewCerts(args) => certificates::renew(args),
        Command::CheckReplaceable(args) => grow::check_replaceable(args),
    }
}

/// The ID of the cluster in `dir`, and how to reach each node that has a config there.
pub(super) fn admin_access(dir: &Path) -> Result<(String, Vec<AdminAccess>), Failure> {
    let cluster = ClusterFile::load(dir)?;
    let (mut nodes, mut problem) = (
        Vec::<AdminAccess>::new(),
        format!("{} lists no nodes", dir.display()),
    );
    for node in cluster.nodes().into_iter().rev() {
        match AdminAccess::from_file(&dir.join(node.dir_name).join(CONFIG_FILE)) {
            Ok(mut access) => {
                // Nodes on different hosts can have the same loopback address.
                access.slot = None;
                if access.address.host.is_wildcard() {
                    access.address.host = node.peer.host;
                }
                // Try every token for an address, because a replaced or abandoned node may have an old one.
                if nodes.iter().all(|it| {
                    it.address != access.address || it.token.bytes() != access.token.bytes()
                }) {
                    nodes.push(access);
                }
            }
            // The directory of a replaced node may have been deleted.
            Err(problems) => problem = problems.to_string(),
        }
    }
    if nodes.is_empty() {
        return Err(Failure::bad_usage(problem));
    }
    Ok((cluster.cluster_id, nodes))
}

fn init(args: &Init) -> Result<(), Failure> {
    let nodes = args.nodes;
    let hosts = items(&args.hosts);
    if !hosts.is_empty() && hosts.len() != nodes {
        return Err(Failure::bad_usage(format!(
            "--hosts has {} addresses for {nodes} nodes; give one per node, in slot order",
            hosts.len()
        )));
    }
    let addresses = Addresses::of(args);
    addresses.check()?;
    let dir = &args.dir;
    let file = match &args.from {
        Some(from) => grow::run(args, &addresses, from)?,
        None => {
            let file = new_cluster(&addresses)?;
            make_secret_dir(dir)?;
            write_nodes(args, &file, &Inherited::default(), |dir, member| {
                DataDir::create_member(&Fs::os(), dir, member)
            })?;
            // Write `cluster.json` last: its presence shows that initialization completed.
            file.store(dir)?;
            file
        }
    };
    outln!(
        "cluster {} of {nodes} nodes in {}",
        file.cluster_id,
        dir.display()
    );
    outln!("identity fingerprint {}", file.identity_fingerprint);
    let locate = |it: file::Node| (dir.join(it.dir_name), it.peer.host);
    print_start_commands(&Vec::from_iter(file.nodes().into_iter().map(locate)));
    Ok(())
}

/// Draws the IDs of a cluster and its nodes.
fn new_cluster(addresses: &Addresses) -> Result<ClusterFile, Failure> {
    let cluster_id = ClusterId(random_id()?);
    let node_ids = addresses
        .peer
        .iter()
        .map(|_| Ok(NodeId(random_id()?).to_string()));
    Ok(ClusterFile {
        cluster_id: cluster_id.to_string(),
        identity_fingerprint: hex::encode(cluster_fingerprint(&cluster_id.0)),
        client_addrs: addresses.client.clone(),
        peer_addrs: addresses.peer.clone(),
        admin_addrs: addresses.admin.clone(),
        node_ids: node_ids.collect::<Result<_, Failure>>()?,
        added: Vec::new(),
        grown_from: None,
    })
}

/// Writes the CA, and the directories of the nodes and the clients.
fn write_nodes(
    args: &Init,
    file: &ClusterFile,
    inherited: &Inherited,
    create_data: impl Fn(&Path, &NewMember) -> Result<(), OpenError>,
) -> Result<(), Failure> {
    let dir = &args.dir;
    let node_ids = Vec::from_iter(file.node_ids.iter().filter_map(|it| NodeId::parse(it)));
    let genesis = Members::new(&node_ids, &[]).map_err(Failure::failed)?;
    let is_remote = items(&args.hosts).iter().any(|host| !host.is_loopback());
    let has_tls = args.tls || (is_remote && !args.allow_cleartext);
    let authority = has_tls.then(|| Authority::create(dir)).transpose()?;
    let mut tokens = inherited.tokens.clone();
    for name in TOKENS {
        tokens.entry(name.to_owned()).or_insert(new_token()?);
    }
    for (slot, &node_id) in node_ids.iter().enumerate() {
        let node = NodeDir {
            dir: dir.join(format!("slot-{slot}")),
            slot,
            listen: file.client_addrs[slot].clone(),
            admin: file.admin_addrs[slot].clone(),
            peers: &file.peer_addrs,
            tokens: &tokens,
            inherited,
            authority: authority.as_ref(),
            allow_cleartext: args.allow_cleartext,
        };
        let member = new_member(file.id(), node_id, Some(genesis));
        node.make(&member)?;
        create_data(&node.dir.join("data"), &member).map_err(Failure::failed)?;
    }
    let client = ticketing_client::ConfigFile {
        connect: file.client_addrs.iter().map(Address::to_string).collect(),
        identity: Some(file.identity_fingerprint.clone()),
        tls_ca: authority.map(|_| dir.join(certificates::CA_FILE)),
        ..Default::default()
    };
    client_dir::make(
        &dir.join(client_dir::DEFAULT),
        &client,
        &tokens["client.token"],
    )?;
    for (name, entry) in &inherited.credentials.0 {
        let token = &tokens[&*entry.token_file.to_string_lossy()];
        client_dir::make(&dir.join(format!("client-{name}")), &client, token)?;
    }
    Ok(())
}

/// The listen addresses of a new cluster, indexed by slot.
struct Addresses {
    client: Vec<Address>,
    peer: Vec<Address>,
    admin: Vec<Address>,
}

impl Addresses {
    fn of(args: &Init) -> Self {
        let hosts = items(&args.hosts);
        let on_one_host = hosts.is_empty();
        let location = |slot: usize, port: u16| {
            let host = hosts.get(slot).cloned().unwrap_or(Host::LOOPBACK);
            let offset = if on_one_host { slot as u16 } else { 0 };
            host.with_port(port + offset)
        };
        let all = |port| (0..args.nodes).map(|slot| location(slot, port)).collect();
        // Always use a loopback address for the admin port, even if the node has a public IP.
        let admin = |slot: usize| {
            let address = location(slot, args.admin_port);
            if address.host.is_loopback() {
                address
            } else {
                Host::LOOPBACK.with_port(address.port)
            }
        };
        Self {
            client: all(args.client_port),
            peer: all(args.peer_port),
            admin: (0..args.nodes).map(admin).collect(),
        }
    }

    fn check(&self) -> Result<(), Failure> {
        let mut seen = Vec::new();
        for (slot, peer) in self.peer.iter().enumerate() {
            for address in [&self.client[slot], peer, &self.admin[slot]] {
                // Include the host: the same loopback address on two hosts is no conflict.
                let location = (file::host_of(peer), address);
                if seen.contains(&location) {
                    return Err(Failure::bad_usage(format!(
                        "{address} is used twice, the second time by slot {slot}; choose \
                         different hosts, or ports further apart"
                    )));
                }
                seen.push(location);
            }
        }
        Ok(())
    }
}

/// Only a founding member has a `genesis`.
fn new_member(cluster_id: ClusterId, node_id: NodeId, genesis: Option<Members>) -> NewMember {
    NewMember {
        cluster_id,
        node_id,
        genesis,
        now_unix_s: UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs()),
        segment_bytes: overridable("segment_bytes", SEGMENT_BYTES),
    }
}

fn new_token() -> Result<Vec<u8>, Failure> {
    let id = [random_id()?, random_id()?].concat();
    Ok(format!("{}\n", hex::encode(id)).into_bytes())
}

fn random_id() -> Result<[u8; 16], Failure> {
    let mut id = [0; 16];
    getrandom::fill(&mut id).map_err(|error| {
        Failure::failed(format!("cannot get random bytes from the kernel: {error}"))
    })?;
    Ok(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_address_conflicts_on_one_host() {
        let check = |hosts: &[&str], peer_port, admin_port| {
            let addresses = Addresses::of(&Init {
                dir: PathBuf::new(),
                nodes: 3,
                from: None,
                hosts: hosts
                    .iter()
                    .map(|ip| List(vec![ip.parse().expect("an IP")]))
                    .collect(),
                client_port: 5225,
                tls: false,
                allow_cleartext: false,
                peer_port,
                admin_port,
            });
            addresses.check().is_ok()
        };
        assert!(check(&[], 6225, 7225));
        // Three nodes on one host use three consecutive ports of each kind. In each of these cases,
        // two of those ranges overlap.
        for (peer_port, admin_port) in [(6225, 5226), (6225, 6227), (5227, 7225)] {
            assert!(
                !check(&[], peer_port, admin_port),
                "{peer_port} {admin_port}"
            );
        }
        let hosts = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];
        assert!(
            check(&hosts, 6225, 7225),
            "separate hosts should be allowed the same loopback admin address"
        );
        assert!(check(&hosts, 6225, 5226));
        assert!(!check(&hosts, 5225, 7225));
    }
}
