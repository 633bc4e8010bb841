//! A node's [`Peers`] on an in-memory file system, for its own tests and those of its driver.

use ticketing_raftlog::fs::MemFs;
use ticketing_raftlog::limits::MIN_SEGMENT_BYTES;
use ticketing_raftlog::{DataDir, OpenOptions};

use super::*;
use crate::auth::token::AuthToken;

pub(super) const CLUSTER: ClusterId = ClusterId([7; 16]);
pub(super) const NODES: [NodeId; 3] = [NodeId([1; 16]), NodeId([2; 16]), NodeId([3; 16])];

/// The `starts`-th process of the node in `slot`. Slots 1 and 2 dial slot 0.
///
/// # Panics
/// If `slot` is above 2.
#[must_use]
pub fn node(slot: u8, starts: u8) -> Peers {
    let (fs, data_dir) = (MemFs::new().fs(), PathBuf::from("/data"));
    let options = OpenOptions {
        fs: fs.clone(),
        now_unix_s: 1_790_000_000,
        segment_bytes: MIN_SEGMENT_BYTES,
        ..OpenOptions::default()
    };
    let reserve = DataDir::open_single(&data_dir, &options)
        .unwrap()
        .log
        .reserve();
    let node_id = NODES[usize::from(slot)];
    PeersFile::create(&fs, &data_dir, CLUSTER, node_id).unwrap();
    let file = PeersFile::open(&fs, &data_dir, CLUSTER, node_id).unwrap();
    let address = |slot| Address::dialable(&format!("10.0.0.{slot}:6225")).unwrap();
    let setup = Setup {
        cluster_id: CLUSTER,
        node_id,
        slot: Some(slot),
        incarnation: Incarnation(node_id.0),
        starts: starts.into(),
        process: ProcessId([starts; 16]),
        start_history: StartHistory(std::array::from_fn(|ago| {
            [starts.saturating_sub(ago as u8); 4]
        })),
        advertised: address(slot),
        client_address: address(slot),
        dial: Vec::from_iter((slot != 0).then(|| address(0))),
        data_dir,
        tokens: Shared::new(AuthTokens::one(AuthToken::none())),
        profile: Shared::new(Profile::default()),
        fs,
        nonce_seed: [slot; 32],
        doorbell: Doorbell::new(),
    };
    let raft = RaftState {
        command_format: Default::default(),
        config: Config::new(&NODES, &[]).unwrap(),
        is_leader: false,
        term: Term(1),
        last: EntryId {
            term: Term(1),
            index: LogIndex(1),
        },
        tail_uncertain: false,
        durable_commit: EntryId::default(),
    };
    Peers::new(0, setup, raft, file, reserve)
}
