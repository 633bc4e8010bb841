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
use std::fmt;

use serde::{Deserialize, Serialize};
use ticketing_input::file::decode;
use ticketing_node::config::Origin;
use ticketing_raftlog::{ClusterId, NodeId};

use crate::gateway_credentials;
use crate::inventory::Login;
use crate::layout::is_sha256;

pub(crate) const SERIALS_FILE: &str = "serials";
pub(crate) const REVOKED_FILE: &str = "revoked-tokens";
pub(crate) const USED_FILE: &str = "used-credentials";
pub(crate) const CHECKSUMS_DIR: &str = "checksums";

/// The contents of files by their relative paths. A data directory is one empty file.
pub(crate) type Files = BTreeMap<String, Vec<u8>>;

#[derive(Clone, Default)]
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
    /// The host of the node that is being replaced.
    pub old_placement: Placement,
    /// The `NAME=VALUE` words of the new node's line.
    pub options: &'a str,
}

/// The stored form of a login: `HOST PORT USER` in a file, or an object in a host's record.
///
/// Port 22 and the user root also stand for a line that names none. So the form is the same for all operators,
/// whatever their ssh configs say.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Placement {
    pub host: String,
    pub port: u16,
    pub user: String,
}

/// A line of the file `serials`.
#[derive(Clone, Copy, Default)]
pub(crate) struct Serial<'a> {
    pub number: u64,
    /// Names the run.
    pub id: &'a str,
}

/// Each message continues a sentence that starts with the directory's path.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StateError {
    #[error("has a damaged cluster.json; restore it from a backup")]
    DamagedClusterFile,
    #[error("has no cluster.json; restore it, or finish `ticketing cluster init --from`")]
    NoClusterFile,
    #[error(
        "has a slot-{slot}.now that names no node of its cluster.json, as after unpacking a backup over newer files; \
         restore the backup into an empty directory"
    )]
    UnknownNode { slot: usize },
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
    pub fn parse(files: Files) -> Result<Self, StateError> {
        let mut state = match files.get("cluster.json") {
            Some(json) => Self::parse_cluster(json).ok_or(StateError::DamagedClusterFile)?,
            None if files.is_empty() => Self::default(),
            None => return Err(StateError::NoClusterFile),
        };
        state.files = files;
        for slot in 0..state.slots.len() {
            let name = format!("slot-{slot}.now");
            if state.has(&name) {
                let node = state.node_in(slot, state.text(&name).trim());
                state.slots[slot] = node.ok_or(StateError::UnknownNode { slot })?.clone();
            }
        }
        state.derived = gateway_credentials::derive(&state);
        Ok(state)
    }

    /// Reads `cluster.json` into a state without files, in which each slot has its first node.
    fn parse_cluster(json: &[u8]) -> Option<Self> {
        let file: ClusterFile = serde_json::from_str(decode(json).ok()?).ok()?;
        let cluster_id = ClusterId::parse(&file.cluster_id)?;
        let origin_of = |node_id: &str| {
            let node_id = NodeId::parse(node_id)?;
            Some(Origin {
                cluster_id,
                node_id,
            })
        };
        let mut slots = Vec::new();
        for (slot, node_id) in file.node_ids.iter().enumerate() {
            slots.push(Member {
                slot,
                origin: origin_of(node_id)?,
                dir: format!("slot-{slot}"),
            });
        }
        if slots.is_empty() {
            return None;
        }
        let mut nodes = slots.clone();
        for added in &file.added {
            nodes.push(Member::added(added.slot, origin_of(&added.node_id)?));
        }
        Some(Self {
            files: Files::new(),
            derived: Files::new(),
            identity: file.identity_fingerprint,
            has_grown: file.grown_from.is_some(),
            slots,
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

    /// The node that has this slot and this subdirectory.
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

    /// The host to which the node or the gateway with this subdirectory was deployed.
    pub fn placement(&self, dir: &str) -> Option<Placement> {
        Placement::parse(self.text(&format!("{dir}/placed")))
    }

    /// The unfinished replacement of this slot, if there is one.
    pub fn pending(&self, slot: usize) -> Option<Pending<'_>> {
        let mut lines = self.text(&format!("slot-{slot}.next")).lines();
        let mut words = lines.next()?.splitn(3, ' ');
        Some(Pending {
            node: self.node_in(slot, words.next()?)?,
            host: words.next()?,
            old_placement: Placement::parse(words.next()?)?,
            options: lines.next().unwrap_or_default(),
        })
    }

    /// The SHA-256 of this version, if an operator has ever supplied it.
    pub fn checksum(&self, version: &str) -> Option<&str> {
        let sha256 = self.text(&format!("{CHECKSUMS_DIR}/{version}")).trim();
        is_sha256(sha256).then_some(sha256)
    }

    /// Oldest first.
    pub fn serials(&self) -> impl Iterator<Item = Serial<'_>> {
        self.text(SERIALS_FILE).lines().filter_map(|line| {
            let (number, id) = line.split_once(' ')?;
            let number = number.parse().ok()?;
            Some(Serial { number, id })
        })
    }
}

impl Member {
    /// A node that was created to replace another.
    pub fn added(slot: usize, origin: Origin) -> Self {
        let dir = format!("slot-{slot}-{:.8}", origin.node_id.to_string());
        Self { slot, origin, dir }
    }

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

impl Placement {
    pub fn of(login: &Login) -> Self {
        Self {
            host: login.host.clone(),
            port: login.port.unwrap_or(Login::DEFAULT_PORT),
            user: login.user.clone().unwrap_or("root".to_owned()),
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        let mut words = text.split_whitespace();
        let login = Login::new(words.next()?, Some(words.next()?), Some(words.next()?));
        Some(Self::of(&login.ok()?))
    }

    pub fn login(&self) -> Login {
        Login {
            host: self.host.clone(),
            port: Some(self.port).filter(|&port| port != Login::DEFAULT_PORT),
            user: Some(self.user.clone()).filter(|user| user != "root"),
        }
    }

    pub fn is_at(&self, login: &Login) -> bool {
        self.login().is_at(login)
    }
}

impl fmt::Display for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.host, self.port, self.user)
    }
}

/// The files in the subdirectory `dir`, by their paths inside it.
fn below<'a>(files: &'a Files, dir: &str) -> impl Iterator<Item = (&'a str, &'a [u8])> + use<'a> {
    let prefix = format!("{dir}/");
    let files = files.range(prefix.clone()..);
    files.map_while(move |(path, bytes)| Some((path.strip_prefix(&prefix)?, &bytes[..])))
}

/// Whether the file grants access, so that its removal is a revocation.
pub(crate) fn is_token(path: &str) -> bool {
    path.ends_with(".token") || path.ends_with("credentials.toml")
}
