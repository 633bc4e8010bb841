//! The small binary files of a data directory.

use std::path::Path;

use ticketing_core::locks::{CommitMark, CommitTimes};
use ticketing_core::replica::{CommitTimesFile, LeaseBound, LeaseBoundFile};
use ticketing_raftlog::admission::{
    Incarnation, PeerHistory, PeerIdentity, PeerRegistry, ProcessId, RefusalTracker, StartHistory,
};
use ticketing_raftlog::format::{
    CommandFormat, IDENTITY, INCARNATION, IdentityLayout, IncarnationLayout, LEASE_BOUND, PEERS,
    PeersLayout, STATE, StateLayout, open_block, read, seal_block,
};
use ticketing_raftlog::fs::{Fs, MemFs};
use ticketing_raftlog::{
    BootId, BootTime, ClusterId, Durability, HardState, HardStateStore, Identity, Mode, NodeId,
    NodeState, PeersFile, decode_identity, encode_identity,
};

use super::pins::{Format, decoded};
use super::values::*;

/// Returns the file `name` that `write` creates in a directory.
fn created(name: &str, write: impl FnOnce(&Fs, &Path)) -> Vec<u8> {
    let (fs, dir) = (MemFs::new().fs(), Path::new("/"));
    write(&fs, dir);
    fs.read(&dir.join(name)).unwrap()
}

/// A directory with one file.
fn dir_with(name: &str, bytes: &[u8]) -> (Fs, &'static Path) {
    let (fs, dir) = (MemFs::new().fs(), Path::new("/"));
    fs.write_synced(&dir.join(name), bytes).unwrap();
    (fs, dir)
}

#[test]
fn the_identity_file_is_pinned() {
    let mut format = Format::new("identity", 1..=IDENTITY.version, "format::IDENTITY");
    let modes = every_variant!(Mode: Single, Cluster).into_iter();
    let samples = modes.zip(0..).map(|(mode, n)| Identity {
        mode,
        cluster_id: ClusterId(bytes(n + 0x10)),
        node_id: node(n + 0x20),
        first_index: index(n + 1),
        created_unix_s: u64::from(n) + 1_800_000_000,
    });
    let decode = |bytes: &[u8]| decoded(decode_identity(bytes, "identity".as_ref()).ok()?);
    let files = format.add("file", samples, encode_identity, decode);
    let layouts = files.iter().map(|file| read::<IdentityLayout>(file));
    format.assert_fields_differ(&Vec::from_iter(layouts));
    format.check();
}

#[test]
fn the_incarnation_file_is_pinned() {
    let versions = 1..=INCARNATION.version;
    let mut format = Format::new("incarnation", versions, "format::INCARNATION");
    let samples = (0..2).map(|n| IncarnationLayout {
        magic: INCARNATION.magic,
        version: INCARNATION.version,
        crc: 0,
        node_id: bytes(n + 0x10),
        incarnation: bytes(n + 0x20),
    });
    format.add("file", samples, seal_block, |bytes| {
        let layout = open_block(bytes, &INCARNATION).ok()?;
        decoded(IncarnationLayout { crc: 0, ..layout })
    });
    format.check();
}

#[test]
fn the_state_file_is_pinned() {
    let formats = every_variant!(CommandFormat: V1, V2);
    assert_eq!(formats.len(), (STATE.oldest..=STATE.version).count());
    for (command_format, version) in formats.into_iter().zip(STATE.oldest..) {
        check_state_file(command_format, version);
    }
}

fn check_state_file(command_format: CommandFormat, version: u32) {
    let mut format =
        Format::new("state", 1..=version, "format::STATE").with_fixed_fields(&["command_format"]);
    let durabilities = every_variant!(Durability: Sync, Memory);
    let samples = (0..=durabilities.len() as u32).map(|n| NodeState {
        hard: HardState {
            term: term(n + 9),
            voted_for: (n > 0).then(|| node(n)),
        },
        boot_id: BootId(bytes(n + 0x20)),
        durability: pick(&durabilities, n),
        clean_stop: is_odd(n / 2),
        ceiling: index(n + 300),
        next_index_floor: index(n + 200),
        starts: u64::from(n) + 7,
        start_history: StartHistory(std::array::from_fn(|at| bytes(n + 4 * at as u32))),
        token_offset: u64::from(n) + 6,
        uncertain_term: (n > 0).then(|| term(n + 5)),
        known_commit: index(100 * n),
        exclusion: (n > 0).then(|| exclusion(n)),
        command_format,
    });
    let encode = |state: &NodeState| {
        created("state", |fs, dir| {
            HardStateStore::create(fs, dir, *state).unwrap()
        })
    };
    let files = format.add("file", samples, encode, |bytes| {
        let (fs, dir) = dir_with("state", bytes);
        decoded(HardStateStore::open(&fs, dir).ok()?.state())
    });
    let layouts = files.iter().map(|file| read::<StateLayout>(file));
    format.assert_fields_differ(&Vec::from_iter(layouts));
    format.check();
}

#[test]
fn the_peers_file_is_pinned() {
    let mut format = Format::new("peers", 1..=PEERS.version, "format::PEERS");
    let samples = (0..3).map(|n| (ClusterId(bytes(n)), node(n + 0xa0), registry(n)));
    let encode = |(cluster_id, node_id, registry): &(ClusterId, NodeId, PeerRegistry)| {
        created("peers", |fs, dir| {
            PeersFile::create(fs, dir, *cluster_id, *node_id).unwrap();
            let mut file = PeersFile::open(fs, dir, *cluster_id, *node_id).unwrap();
            file.replace(registry).unwrap();
        })
    };
    let files = format.add("file", samples, encode, |bytes| {
        let (fs, dir) = dir_with("peers", bytes);
        let layout: PeersLayout = read(bytes)?;
        let (cluster_id, node_id) = (ClusterId(layout.cluster_id), NodeId(layout.node_id));
        let file = PeersFile::open(&fs, dir, cluster_id, node_id).ok()?;
        decoded((cluster_id, node_id, file.registry()))
    });
    let layouts = files.iter().map(|file| read::<PeersLayout>(file));
    format.assert_fields_differ(&Vec::from_iter(layouts));
    format.check();
}

/// Has `count` peers and removed nodes. Unless that is 0, it also has a refusal for each reason that is stored.
fn registry(count: u32) -> PeerRegistry {
    let mut registry = PeerRegistry::default();
    let mut refusals = RefusalTracker::new(node(0xff), &registry);
    for n in 0..count {
        let mut history = PeerHistory::first(&PeerIdentity {
            cluster_id: CLUSTER,
            node_id: node(n),
            incarnation: Incarnation(bytes(n + 0x10)),
            starts: u64::from(n) + 7,
            process: ProcessId(bytes(n + 0x20)),
            start_history: StartHistory::default(),
            term: term(1),
            last_index: index(1),
            tail_uncertain: false,
        });
        history.record_ack(term(n + 3), index(n + 80));
        history.record_commit(term(n + 3), index(n + 70));
        registry.remember(&config(0), node(n), history);
        registry.record_removed(&[node(n + 0x30)]);
        for (reason, first) in reasons().into_iter().zip(0x40..) {
            refusals.refused(node(first), reason, is_odd(n), 0);
        }
    }
    refusals.save_to(&mut registry);
    registry
}

#[test]
fn the_lease_bound_file_is_pinned() {
    let versions = 1..=LEASE_BOUND.version;
    let mut format = Format::new("lease-bound", versions, "format::LEASE_BOUND");
    let samples = (0..2).map(|n| LeaseBound {
        term: term(n + 9),
        lease_ms: n + 30_000,
        wait_floor: index(n + 200),
        wait_left_ms: n + 7_000,
        written: BootTime {
            clock_id: u64::from(n) + 5,
            ms: u64::from(n) + 10_000,
        },
    });
    let encode = |bound: &LeaseBound| {
        created("lease-bound", |fs, dir| {
            LeaseBoundFile::at(fs, dir, CLUSTER).save(bound).unwrap();
        })
    };
    format.add("file", samples, encode, |bytes| {
        let (fs, dir) = dir_with("lease-bound", bytes);
        decoded(LeaseBoundFile::at(&fs, dir, CLUSTER).load()?)
    });
    format.check();
}

/// The file is a cache without a version, so a build could only misread another layout.
#[test]
fn the_commit_times_file_is_pinned() {
    let remedy = "the version in data_files.rs, give the file another name";
    let mut format = Format::new("commit-times", 1..=1, remedy);
    let samples = (0..2).map(|n| {
        let mut times = CommitTimes::default();
        for (token, at_ms) in [(71, -5_000), (72 + n, 9_000)] {
            times.insert(CommitMark { token, at_ms });
        }
        let (clock_id, ms) = (n + 5, n + 10_000);
        (BootTime { clock_id, ms }, times)
    });
    let encode = |(now, times): &(BootTime, CommitTimes)| {
        created("commit-times", |fs, dir| {
            let file = CommitTimesFile::at(fs, dir, CLUSTER);
            file.initialize(*now, times).unwrap();
        })
    };
    format.add("file", samples, encode, |bytes| {
        let (fs, dir) = dir_with("commit-times", bytes);
        let now = std::cell::Cell::default();
        let times = CommitTimesFile::at(&fs, dir, CLUSTER).load(|written| {
            now.set(written);
            true
        })?;
        decoded((now.get(), times))
    });
    format.check();
}
