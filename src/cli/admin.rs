//! Finds the nodes' admin servers, and the leader among them.

mod agent;
mod endpoint;
mod execute;

use std::path::{Path, PathBuf};
use std::sync::mpsc;

pub(super) use endpoint::Endpoint;
pub(super) use execute::{POLL_INTERVAL, execute, unreachability};
use ticketing_console::args::values::{List, items, list};
use ticketing_core::address::{Address, Host};
use ticketing_deploy::STARTED_CONFIG;
use ticketing_node::admin::NodeStatus;
use ticketing_node::config::AdminAccess;
use ticketing_security::files;

use super::{DEPLOYED_CONFIG, Failure, cluster, node_config};

/// The admin address of the first node that `cluster init` creates.
const DEFAULT_ADDRESS: Address = Address {
    host: Host::LOOPBACK,
    port: cluster::ADMIN_PORT,
};

/// Flags that select the nodes to contact. Any running node can relay requests to the others.
#[derive(Clone, Debug, clap::Args)]
#[group(multiple = false)]
pub(super) struct Nodes {
    /// A config file: any node's ticketing.toml, for its admin address and token [default:
    /// /etc/ticketing/ticketing.toml if it exists, or else --admin 127.0.0.1:7225].
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The directory created by `cluster init`, whose nodes are all tried.
    #[arg(long, value_name = "DIR")]
    pub(super) dir: Option<PathBuf>,
    /// Comma-separated admin addresses. The token is TICKETING_ADMIN_TOKEN, or TICKETING_READ_TOKEN.
    #[arg(long, value_name = "HOST:PORT", value_parser = list(str::parse::<Address>))]
    admin: Vec<List<Address>>,
}

impl Nodes {
    pub(super) fn of_config(path: &Path) -> Self {
        Self {
            config: Some(path.to_owned()),
            dir: None,
            admin: Vec::new(),
        }
    }

    pub(super) fn endpoints(&self) -> Result<Vec<Endpoint>, Failure> {
        if let Some(dir) = &self.dir {
            return endpoints_in(dir);
        }
        // Until its restart, a deployed node does not listen on a new admin address.
        let started = Some(Path::new(STARTED_CONFIG)).filter(|path| path.exists());
        let nodes = self.access(started.unwrap_or(Path::new(DEPLOYED_CONFIG)))?;
        Ok(nodes
            .into_iter()
            .map(|it| Endpoint::new(it, None))
            .collect())
    }

    /// Without flags, selects the local node: the one with the `deployed` config, if that exists.
    fn access(&self, deployed: &Path) -> Result<Vec<AdminAccess>, Failure> {
        let nodes = match (&self.config, &items(&self.admin)[..]) {
            (Some(path), _) => vec![AdminAccess::from_file(node_config(path)?)],
            (None, []) if !files::is_deleted(deployed) => vec![AdminAccess::from_file(deployed)],
            (None, []) => vec![AdminAccess::new(DEFAULT_ADDRESS)],
            (None, listed) => listed.iter().cloned().map(AdminAccess::new).collect(),
        };
        Result::from_iter(nodes).map_err(Failure::bad_usage)
    }
}

/// The nodes that have a config in the directory from `cluster init`.
pub(super) fn endpoints_in(dir: &Path) -> Result<Vec<Endpoint>, Failure> {
    let (cluster_id, nodes) = cluster::admin_access(dir)?;
    let endpoint = |access| Endpoint::new(access, Some(cluster_id.clone()));
    Ok(nodes.into_iter().map(endpoint).collect())
}

/// Finds the leader, or else any node that replies.
pub(super) fn leader_or_any(endpoints: &[Endpoint]) -> Result<(Endpoint, NodeStatus), Failure> {
    let mut best = Err(Failure::failed("no admin address was given"));
    for (_, found) in concurrently(endpoints, follow_leader) {
        if found.as_ref().is_ok_and(|(_, status)| status.is_leader()) {
            return found;
        }
        best = best.or(found);
    }
    best
}

/// Fetches the status of each endpoint, in the same order.
pub(super) fn statuses(endpoints: &[Endpoint]) -> Vec<Result<NodeStatus, Failure>> {
    let mut results = Vec::from_iter(concurrently(endpoints, Endpoint::status));
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, status)| status).collect()
}

fn follow_leader(endpoint: &Endpoint) -> Result<(Endpoint, NodeStatus), Failure> {
    let status = endpoint.status()?;
    let leader = status.connected_peers().find(|it| it.role == "leader");
    if let Some(leader) = leader.map(|it| endpoint.peer(it))
        && let Ok(status) = leader.status()
    {
        return Ok((leader, status));
    }
    Ok((endpoint.clone(), status))
}

/// Yields each endpoint's index and result on arrival, so that a frozen node delays no other.
fn concurrently<T: Send + 'static>(
    endpoints: &[Endpoint],
    request: fn(&Endpoint) -> T,
) -> mpsc::Receiver<(usize, T)> {
    let (sender, results) = mpsc::channel();
    for (index, endpoint) in endpoints.iter().cloned().enumerate() {
        let sender = sender.clone();
        std::thread::spawn(move || drop(sender.send((index, request(&endpoint)))));
    }
    results
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_to_the_deployed_config_or_else_the_usual_address() {
        let dir = tempfile::tempdir().expect("create directory");
        let deployed = dir.path().join("ticketing.toml");
        let nodes = Nodes {
            config: None,
            dir: None,
            admin: Vec::new(),
        };
        let address = || {
            nodes.access(&deployed).expect("a node")[0]
                .address
                .to_string()
        };
        assert_eq!(address(), "127.0.0.1:7225");
        std::fs::write(&deployed, "admin = '127.0.0.1:9'").expect("write file");
        assert_eq!(address(), "127.0.0.1:9");
    }
}
