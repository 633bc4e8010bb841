//! The state directory: the cluster's identity, its secrets, and its serials.
//!
//! | path | contents |
//! |---|---|
//! | `cluster.json`, `ca.*`, `slot-K*/`, `client*/` | what `ticketing cluster` and `ticketing credential` write |
//! | `slot-K.now` | the directory of the slot's node, once it has been replaced |
//! | `slot-K.next` | an unfinished replacement: `NEW_DIR NEW_HOST OLD_HOST OLD_PORT OLD_USER`, then a line of options |
//! | `slot-K*/placed`, `gateway-HOST/placed` | the login of the host that has the node's data, or the gateway |
//! | `serials` | a line `SERIAL ID` for each deployment from this directory, or from the one that it is a copy of |
//! | `revoked-tokens` | a line `SHA256 PATH` for each token that a deployment has removed from the hosts |
//! | `checksums/VERSION` | the SHA-256 of a binary that the operator has supplied; a file each, so that copies merge |
//! | `used-credentials` | the credentials that gateways have had, because `credential remove` leaves no trace |
//! | `gateways.secret` | the key with which [`gateway_credentials`] derives the gateways' own tokens |

use std::collections::BTreeMap;

use serde::Deserialize;
use ticketing_input::file::decode;
use ticketing_node::config::Origin;
use ticketing_raftlog::{ClusterId, NodeId};

use crate::inventory::Login;
use crate::layout::is_sha256;
use crate::{Result, bail, gateway_credentials};

pub(crate) const SERIALS_FILE: &str = "serials";
pub(crate) const REVOKED_FILE: &str = "revoked-tokens";
pub(crate) const USED_FILE: &str = "used-credentials";
pub(crate) const CHECKSUMS_DIR: &str = "checksums";

/// The contents of files by their relative paths. A data directory is one empty file.
pub(crate) type Files = BTreeMap<String, Vec<u8>>;

#[derive(Default)]
pub(crate) struct State {
    pub files: Files,
    /// See [`gateway_credentials::derive`].
    pub derived: Files,
    /// The fingerprint by which clients know the cluster.
    pub identity: String,
    /// Whether the cluster started with a single node's data.
    pub has_grown: bool,
    /// Every node that was ever created, oldest first. Empty until the cluster exists.
    pub nodes: Vec<Member>,
    /// The current node of each slot.
    pub slots: Vec<Member>,
}

/// A current, former or future node.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Member {
    pub slot: usize,
    pub origin: Origin,
    /// Its subdirectory of the state directory.
    pub dir: String,
}

/// An unfinished replacement.
pub(crate) struct Pending<'a> {
    pub node: &'a Member,
    pub host: &'a str,
    pub old_login: Login,
    /// The `NAME=VALUE` words of the new node's line.
    pub options: &'a str,
}

#[derive(Deserialize)]
struct ClusterFile {
    cluster_id: String,
    identity_fingerprint: String,
    node_ids: Vec<String>,
    #[serde(default)]
    added: Vec<AddedNode>,
    grown_from: Option<String>,
}

#[derive(Deserialize)]
struct AddedNode {
    slot: usize,
    node_id: String,
}

impl State {
    /// The error continues a sentence that starts with the directory's path.
    pub fn parse(files: Files) -> Result<Self> {
        let damaged = |name: &str| format!("has a damaged {name}; restore it from a backup");
        let mut state = match files.get("cluster.json") {
            Some(json) => Self::parse_cluster(json).ok_or(damaged("cluster.json"))?,
            None if files.is_empty() => Self::default(),
            None => {
                bail!("has no cluster.json; restore it, or finish `ticketing cluster init --from`")
            }
        };
        state.files = files;
        for slot in 0..state.slots.len() {
            let name = format!("slot-{slot}.now");
            if state.has(&name) {
                let node = state.node_in(slot, state.text(&name).trim());
                let error = format!(
                    "has a {name} that names no node of its cluster.json, as after unpacking a backup \
                     over newer files; restore the backup into an empty directory"
                );
                state.slots[slot] = node.ok_or(error)?.clone();
            }
        }
        state.derived = gateway_credentials::derive(&state);
        Ok(state)
    }

    fn parse_cluster(json: &[u8]) -> Option<Self> {
        let file: ClusterFile = serde_json::from_str(decode(json).ok()?).ok()?;
        let (mut nodes, size) = (Vec::new(), file.node_ids.len());
        let added = file.added.iter().map(|node| (node.slot, &node.node_id));
        for (slot, id) in file.node_ids.iter().enumerate().chain(added) {
            let dir = match nodes.len() < size {
                true => format!("slot-{slot}"),
                false => format!("slot-{slot}-{id:.8}"),
            };
            let origin = Origin {
                cluster_id: ClusterId::parse(&file.cluster_id)?,
                node_id: NodeId::parse(id)?,
            };
            nodes.push(Member { slot, origin, dir });
        }
        (size > 0).then(|| Self {
            files: Files::new(),
            derived: Files::new(),
            identity: file.identity_fingerprint,
            has_grown: file.grown_from.is_some(),
            slots: nodes[..size].to_vec(),
            nodes,
        })
    }

    /// Returns `None` until the cluster exists.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        Some(self.nodes.first()?.origin.cluster_id)
    }

    pub fn has(&self, path: &str) -> bool {
        self.files.contains_key(path)
    }

    /// A file that is missing, or is not text, counts as empty.
    pub fn text(&self, path: &str) -> &str {
        let bytes = self.files.get(path).map_or(&[][..], Vec::as_slice);
        decode(bytes).unwrap_or_default()
    }

    /// The names and contents of the files in a subdirectory.
    pub fn files_in(&self, dir: &str) -> impl Iterator<Item = (&str, &[u8])> + use<'_> {
        below(&self.files, dir)
    }

    /// Like [`Self::files_in`], with the derived files added or substituted.
    pub fn files_for_host(&self, dir: &str) -> impl Iterator<Item = (&str, &[u8])> + use<'_> {
        let files = self.files_in(dir).chain(below(&self.derived, dir));
        BTreeMap::from_iter(files).into_iter()
    }

    /// The tokens and the credentials in a node's directory, which all nodes share.
    pub fn tokens(&self, node: &Member) -> BTreeMap<&str, &[u8]> {
        BTreeMap::from_iter(self.files_in(&node.dir).filter(|(name, _)| is_token(name)))
    }

    fn node_in(&self, slot: usize, dir: &str) -> Option<&Member> {
        (self.nodes.iter()).find(|node| node.slot == slot && node.dir == dir)
    }

    /// The current, former or future node that a host's config names.
    pub fn node_of(&self, origin: Option<Origin>) -> Option<&Member> {
        self.nodes.iter().find(|node| Some(node.origin) == origin)
    }

    /// Whether a node's data has left the state directory, or a gateway has been installed.
    pub fn is_placed(&self, dir: &str) -> bool {
        self.has(&format!("{dir}/placed"))
    }

    pub fn placement(&self, dir: &str) -> Option<Login> {
        Login::parse(self.text(&format!("{dir}/placed")))
    }

    pub fn pending(&self, slot: usize) -> Option<Pending<'_>> {
        let mut lines = self.text(&format!("slot-{slot}.next")).lines();
        let mut words = lines.next()?.splitn(3, ' ');
        Some(Pending {
            node: self.node_in(slot, words.next()?)?,
            host: words.next()?,
            old_login: Login::parse(words.next()?)?,
            options: lines.next().unwrap_or_default(),
        })
    }

    /// The SHA-256 of this version, if an operator has ever supplied it.
    pub fn checksum(&self, version: &str) -> Option<&str> {
        let sha256 = self.text(&format!("{CHECKSUMS_DIR}/{version}")).trim();
        is_sha256(sha256).then_some(sha256)
    }

    /// The serials with their IDs, oldest first.
    pub fn serials(&self) -> impl Iterator<Item = (u64, &str)> {
        let lines = self.text(SERIALS_FILE).lines();
        let words = lines.filter_map(|line| line.split_once(' '));
        words.filter_map(|(serial, id)| Some((serial.parse().ok()?, id)))
    }
}

impl Member {
    /// The path of one of its files in the state directory.
    pub fn path(&self, file: &str) -> String {
        format!("{}/{file}", self.dir)
    }

    /// The data directory below `parent`. Each node has its own, so a host can be reused.
    pub fn data_dir(&self, parent: &str) -> String {
        format!("{parent}/node-{:.8}", self.origin.node_id.to_string())
    }

    /// Where the data is uploaded. No config names that directory, so no node can start on it.
    pub fn staging_dir(&self, parent: &str) -> String {
        let id = self.origin.node_id.to_string();
        format!("{parent}/incoming-node-{id:.8}")
    }
}

fn below<'a>(files: &'a Files, dir: &str) -> impl Iterator<Item = (&'a str, &'a [u8])> + use<'a> {
    let prefix = format!("{dir}/");
    let files = files.range(prefix.clone()..);
    files.map_while(move |(path, bytes)| Some((path.strip_prefix(&prefix)?, &bytes[..])))
}

/// Whether the file grants access, so that its removal is a revocation.
pub(crate) fn is_token(path: &str) -> bool {
    path.ends_with(".token") || path.ends_with("credentials.toml")
}
