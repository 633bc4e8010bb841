//! Checks that the files which a command reads or changes belong to its cluster.

use std::path::Path;

use ticketing_client::ConfigFile;
use ticketing_node::config::{Origin, Source};
use ticketing_raftlog::DataDir;
use ticketing_raftlog::fs::Fs;

use super::client_dir;
use super::file::{CLUSTER_FILE, ClusterFile};
use super::node_dir::{CONFIG_FILE, parent};
use crate::Failure;

/// The ID of a config's node, if its data directory or its comment has it. Fails if either is another cluster's.
pub(super) fn node_of(config: &Path, cluster: &ClusterFile) -> Result<Option<String>, Failure> {
    let source = Source::read(config).map_err(Failure::failed)?;
    let text = source.text();
    let of_data = text.parse::<toml::Table>().ok().and_then(|settings| {
        let dir = parent(config).join(settings.get("data_dir")?.as_str()?);
        // In a config from another host, an absolute path may lead to an unrelated node of this one.
        let is_inside = dir.starts_with(parent(config));
        let (found, _) = DataDir::peek(&Fs::os(), &dir)
            .ok()
            .filter(|_| is_inside)??;
        Some(Origin {
            cluster_id: found.cluster_id,
            node_id: found.node_id,
        })
    });
    let origins = Vec::from_iter(
        of_data
            .into_iter()
            .chain(text.lines().filter_map(Origin::parse)),
    );
    match origins
        .iter()
        .find(|it| it.cluster_id.to_string() != cluster.cluster_id)
    {
        Some(other) => Err(Failure::at(
            config,
            format!(
                "this node belongs to another cluster ({}), not to cluster {} of {CLUSTER_FILE}; use the \
             files of one cluster (nothing was changed)",
                other.cluster_id, cluster.cluster_id
            ),
        )),
        None => Ok(origins.first().map(|it| it.node_id.to_string())),
    }
}

/// Loads the cluster in `dir`. Fails if a node's or a client's directory there is another cluster's.
pub(super) fn load_checked(dir: &Path) -> Result<ClusterFile, Failure> {
    let cluster = ClusterFile::load(dir)?;
    for node in cluster.nodes() {
        let config = dir.join(&node.dir_name).join(CONFIG_FILE);
        if config.exists() {
            node_of(&config, &cluster)?;
        }
    }
    for client in client_dir::all(dir)? {
        let identity = ConfigFile::load(client.join("client.toml"))
            .ok()
            .and_then(|it| it.identity);
        if identity.is_some_and(|it| !it.eq_ignore_ascii_case(&cluster.identity_fingerprint)) {
            return Err(Failure::at(
                &client,
                format!(
                    "this client belongs to another cluster than {CLUSTER_FILE}; move it away, or restore \
                 this cluster's own (nothing was changed)"
                ),
            ));
        }
    }
    Ok(cluster)
}
