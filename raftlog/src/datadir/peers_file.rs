//! The peers file, which stores the peer registry. It is small, so every update replaces it
//! atomically.

use std::io;
use std::path::{Path, PathBuf};

use crate::admission::PeerRegistry;
use crate::datadir::check::Expected;
use crate::error::OpenError;
use crate::format::{PEERS, PeersLayout, open_block, seal_block};
use crate::fs::Fs;
use crate::limits::BLOCK_BYTES;
use crate::types::{ClusterId, NodeId};

pub(crate) const PEERS_FILE: &str = "peers";
pub(crate) const PEERS_TEMP_FILE: &str = "peers.new";

/// The peers file and its contents.
///
/// After an error, the file has either its old or its new content. [`PeersFile::replace`] may be
/// retried after running out of disk space or file descriptors. Other errors are fatal.
#[derive(Clone, Debug)]
pub struct PeersFile {
    fs: Fs,
    dir: PathBuf,
    cluster_id: ClusterId,
    node_id: NodeId,
    registry: PeerRegistry,
}

impl PeersFile {
    /// Writes and syncs an empty registry. The caller must sync the directory. Blocks.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn create(fs: &Fs, dir: &Path, cluster_id: ClusterId, node_id: NodeId) -> io::Result<()> {
        let bytes = encode(cluster_id, node_id, &PeerRegistry::default());
        fs.write_synced(&dir.join(PEERS_FILE), &bytes)
    }

    /// Reads the file and removes any temporary file. The caller must hold the directory lock.
    /// Blocks.
    ///
    /// # Errors
    /// [`OpenError::Corrupt`] if the file is missing, corrupt or belongs to another node.
    pub fn open(
        fs: &Fs,
        dir: &Path,
        cluster_id: ClusterId,
        node_id: NodeId,
    ) -> Result<Self, OpenError> {
        let temp_path = dir.join(PEERS_TEMP_FILE);
        fs.remove_if_present(&temp_path)
            .map_err(|e| OpenError::io(&temp_path, "remove the temporary file", e))?;
        Self::read(fs, dir, cluster_id, node_id)
    }

    pub(super) fn read(
        fs: &Fs,
        dir: &Path,
        cluster_id: ClusterId,
        node_id: NodeId,
    ) -> Result<Self, OpenError> {
        let path = dir.join(PEERS_FILE);
        let bytes = fs.read(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => OpenError::corrupt(
                &path,
                0,
                "the file is missing although the identity file exists",
            ),
            _ => OpenError::io(&path, "read the peers file", error),
        })?;
        Ok(Self {
            fs: fs.clone(),
            dir: dir.to_path_buf(),
            cluster_id,
            node_id,
            registry: decode(&bytes, &path, cluster_id, node_id)?,
        })
    }

    /// The registry as last read or saved.
    #[must_use]
    pub fn registry(&self) -> &PeerRegistry {
        &self.registry
    }

    /// Durably replaces the file's contents with `registry`. Blocks.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn replace(&mut self, registry: &PeerRegistry) -> io::Result<()> {
        let bytes = encode(self.cluster_id, self.node_id, registry);
        self.fs.replace_synced(&self.dir.join(PEERS_FILE), &bytes)?;
        self.registry.clone_from(registry);
        Ok(())
    }

    pub(crate) fn expected(&self) -> Expected {
        Expected::content(encode(self.cluster_id, self.node_id, &self.registry))
    }
}

fn encode(cluster_id: ClusterId, node_id: NodeId, registry: &PeerRegistry) -> Vec<u8> {
    let body = registry.encode();
    let (records, removed) = registry.counts();
    let mut bytes = seal_block(&PeersLayout {
        magic: PEERS.magic,
        version: PEERS.version,
        crc: 0,
        cluster_id: cluster_id.0,
        node_id: node_id.0,
        // The casts are safe: both counts have small limits.
        records: records as u32,
        removed: removed as u32,
        body_crc: crc32c::crc32c(&body),
        reserved: 0,
    });
    bytes.extend_from_slice(&body);
    bytes
}

fn decode(
    bytes: &[u8],
    path: &Path,
    cluster_id: ClusterId,
    node_id: NodeId,
) -> Result<PeerRegistry, OpenError> {
    let layout: PeersLayout =
        open_block(bytes, &PEERS).map_err(|fault| OpenError::block(path, fault))?;
    if (layout.cluster_id, layout.node_id) != (cluster_id.0, node_id.0) {
        let reason = "the file belongs to another node: its ids do not match the identity file";
        return Err(OpenError::corrupt(path, 16, reason));
    }
    let body = &bytes[BLOCK_BYTES..];
    if crc32c::crc32c(body) != layout.body_crc {
        let reason = "peer registry checksum mismatch";
        return Err(OpenError::corrupt(path, BLOCK_BYTES as u64, reason));
    }
    PeerRegistry::decode(layout.records as usize, layout.removed as usize, body).ok_or_else(|| {
        let reason = "peer registry has wrong counts, duplicate nodes or an invalid refusal";
        OpenError::corrupt(path, BLOCK_BYTES as u64, reason)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::{
        Incarnation, PeerHistory, PeerIdentity, ProcessId, Reason, RefusalTracker,
    };
    use crate::fs::MemFs;
    use crate::raft::Config;
    use crate::types::{LogIndex, Term};

    const CLUSTER: ClusterId = ClusterId([7; 16]);
    const SELF: NodeId = node(1);

    const fn node(n: u8) -> NodeId {
        NodeId([n; 16])
    }

    fn members() -> Config {
        Config::new(&[SELF, node(2), node(3)], &[node(4)]).unwrap()
    }

    fn history(node_id: NodeId, starts: u64) -> PeerHistory {
        PeerHistory::first(&PeerIdentity {
            tail_uncertain: false,
            cluster_id: CLUSTER,
            node_id,
            incarnation: Incarnation([5; 16]),
            starts,
            process: ProcessId([starts as u8; 16]),
            start_history: Default::default(),
            term: Term(1),
            last_index: LogIndex(9),
        })
    }

    fn create_file(disk: &MemFs) -> PeersFile {
        PeersFile::create(&disk.fs(), Path::new("/"), CLUSTER, SELF).unwrap();
        PeersFile::open(&disk.fs(), Path::new("/"), CLUSTER, SELF).unwrap()
    }

    fn reopened(disk: &MemFs) -> PeerRegistry {
        let file = PeersFile::open(&disk.fs(), Path::new("/"), CLUSTER, SELF).unwrap();
        file.registry
    }

    /// A registry with a known peer, a removed node and a refusal.
    fn registry() -> PeerRegistry {
        let mut known = history(node(2), 3);
        known.record_ack(Term(1), LogIndex(20));
        known.record_commit(Term(1), LogIndex(10));
        let mut registry = PeerRegistry::default();
        registry.remember(&members(), node(2), known);
        registry.committed(&members(), &Config::new(members().voters(), &[]).unwrap());
        let mut refusals = RefusalTracker::new(SELF, &registry);
        refusals.refused(node(3), Reason::LogLost, true, 0);
        refusals.save_to(&mut registry);
        registry
    }

    #[test]
    fn save_is_atomic_under_power_loss() {
        for keep_names in [false, true] {
            let mut steps = 0;
            loop {
                let disk = MemFs::new();
                let mut file = create_file(&disk);
                disk.sync_all();
                let before = file.registry.clone();
                let after = registry();
                disk.fail_after(Some(steps));
                let result = file.replace(&after);
                disk.fail_after(None);
                disk.lose_unsynced(|_, _| keep_names);
                let found = reopened(&disk);
                if result.is_ok() {
                    assert_eq!((&found, &file.registry), (&after, &after));
                    assert!(
                        steps >= 5,
                        "a save should take at least 5 operations: create, write, sync, rename, \
                         sync"
                    );
                    break;
                }
                assert_eq!(file.registry, before);
                assert!(found == before || found == after, "step {steps}");
                let leftover = disk.fs().exists(&Path::new("/").join(PEERS_TEMP_FILE));
                assert!(!leftover.unwrap(), "temporary file was not removed");
                steps += 1;
            }
        }
    }

    #[test]
    fn detects_corruption_at_every_byte() {
        let disk = MemFs::new();
        let path = Path::new("/").join(PEERS_FILE);
        let mut file = create_file(&disk);
        file.replace(&registry()).unwrap();
        let good = disk.fs().read(&path).unwrap();
        let refused = |bytes: &[u8]| decode(bytes, &path, CLUSTER, SELF).unwrap_err().to_string();
        for at in 0..good.len() {
            let mut flipped = good.clone();
            flipped[at] ^= 0x10;
            let reason = refused(&flipped);
            assert!(reason.contains("replace this node"), "byte {at}: {reason}");
            assert!(reason.contains("peers"), "byte {at}: {reason}");
        }
        for length in 0..good.len() {
            refused(&good[..length]);
        }
        refused(&[&good[..], &[0]].concat());
        let other = decode(&good, &path, CLUSTER, node(2)).unwrap_err();
        assert!(other.to_string().contains("another node"));
        decode(&good, &path, ClusterId([8; 16]), SELF).unwrap_err();
        // A file with an impossible record count must be rejected even if its checksum is valid.
        let mut layout: PeersLayout =
            bytemuck::pod_read_unaligned(&good[..size_of::<PeersLayout>()]);
        layout.crc = 0;
        layout.records = u32::MAX;
        let forged = [&seal_block(&layout), &good[BLOCK_BYTES..]].concat();
        assert!(refused(&forged).contains("4096"));
        disk.fs().remove_if_present(&path).unwrap();
        let missing = PeersFile::open(&disk.fs(), Path::new("/"), CLUSTER, SELF).unwrap_err();
        assert!(missing.to_string().contains("missing"));
    }
}
