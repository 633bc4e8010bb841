//! Snapshots on the leader's side, and how one arrives.

use super::network::node_id;
use super::parts::{heard, leader, matched, persisted, place, start, steps};
use crate::limits::SNAPSHOT_CHUNK_BYTES;
use crate::raft::{Body, ConfigEntry, Core, Epoch, Input, Output, Snapshot, Timing};
use crate::types::{HardState, LogIndex, Term};

#[test]
fn a_snapshot_goes_in_chunks_and_again_if_it_was_damaged() {
    let mut core = Core::new(start()).expect("one node's state");
    steps(&mut core, Input::Tick { now_ms: 0 });
    let snapshot = Snapshot {
        last: place(1, 50),
        bytes: u64::from(SNAPSHOT_CHUNK_BYTES) + 1,
        id: 9,
    };
    let config = ConfigEntry {
        index: LogIndex(30),
        config: core.config().config,
    };
    let chunk = |offset, bytes| {
        let body = Body::SnapshotChunk {
            snapshot,
            config,
            offset,
            bytes,
        };
        heard(node_id(2), 1, body)
    };
    let whole = SNAPSHOT_CHUNK_BYTES;
    let answers = |outputs: &[Output]| -> Vec<u64> {
        let of = |output: &Output| match output {
            Output::Send { message, .. } => match message.body {
                Body::SnapshotReply { next_offset, .. } => Some(next_offset),
                _ => None,
            },
            _ => None,
        };
        outputs.iter().filter_map(of).collect()
    };
    let stored = |next_offset| Input::SnapshotChunkStored {
        snapshot,
        next_offset,
    };
    let too_long = steps(&mut core, chunk(0, whole + 1));
    assert_eq!(answers(&too_long), [0_u64; 0], "no such message");
    let outputs = steps(&mut core, chunk(7, 10));
    assert_eq!(answers(&outputs), [0], "it begins at the beginning");
    for damaged in [true, false] {
        let outputs = steps(&mut core, chunk(0, whole));
        let store = Output::StoreSnapshotChunk {
            snapshot,
            offset: 0,
            bytes: whole,
        };
        assert!(outputs.contains(&store));
        assert_eq!(steps(&mut core, chunk(0, whole)), [], "it is being stored");
        let outputs = steps(&mut core, stored(u64::from(whole)));
        assert_eq!(answers(&outputs), [u64::from(whole)]);
        let outputs = steps(&mut core, chunk(3, 5));
        assert_eq!(answers(&outputs), [u64::from(whole)], "it resumes there");
        steps(&mut core, chunk(u64::from(whole), 1));
        let mut outputs = steps(&mut core, stored(snapshot.bytes));
        let install = Output::InstallSnapshot { snapshot, config };
        if damaged {
            // The first time: the term that it came in is not on the disk yet.
            assert!(!outputs.contains(&install));
            let hard = HardState {
                term: Term(1),
                voted_for: None,
            };
            outputs = steps(&mut core, Input::HardStatePersisted(hard));
        }
        assert_eq!(outputs.last(), Some(&install));
        let append = Body::Append {
            previous: place(0, 0),
            run: crate::raft::Run {
                term: Term(1),
                count: 1,
                bytes: 1,
                kind: crate::raft::AppendKind::Noop,
            },
            commit: LogIndex(1),
        };
        let outputs = steps(&mut core, heard(node_id(2), 1, append));
        assert_eq!(outputs, [], "the log is about to go");
        let valid = !damaged;
        let outputs = steps(&mut core, Input::SnapshotInstalled { snapshot, valid });
        if damaged {
            assert_eq!(answers(&outputs), [0]);
            continue;
        }
        let reset = Output::Reset {
            index: LogIndex(50),
            term: Term(1),
            epoch: Epoch(1),
        };
        assert_eq!(outputs[0], reset);
        assert_eq!(core.commit(), LogIndex(50));
        assert_eq!(core.config(), config, "as the leader has it");
        assert_eq!(core.config_at(LogIndex(50)), Some(config));
    }
}

#[test]
fn a_leader_keeps_what_a_peer_that_is_heard_still_needs() {
    let mut core = leader();
    let bytes = 1;
    steps(&mut core, Input::Propose { count: 9, bytes });
    persisted(&mut core, 10);
    matched(&mut core, node_id(2), 10);
    assert_eq!(
        core.needed_from().min(),
        Some(LogIndex(1)),
        "node 3 has nothing yet"
    );
    matched(&mut core, node_id(3), 4);
    assert_eq!(core.needed_from().min(), Some(LogIndex(5)));
    let silent = Timing::default().election_ms;
    let now_ms = 1_000 + silent - 1;
    steps(&mut core, Input::Tick { now_ms });
    matched(&mut core, node_id(2), 10);
    steps(&mut core, Input::Tick { now_ms: now_ms + 1 });
    assert_eq!(
        core.needed_from().min(),
        Some(LogIndex(11)),
        "node 3 is silent"
    );
    let snapshot = Snapshot {
        last: place(1, 10),
        bytes: 1,
        id: 1,
    };
    let first_index = LogIndex(8);
    steps(
        &mut core,
        Input::Compacted {
            snapshot,
            first_index,
        },
    );
    let peer = node_id(3);
    steps(&mut core, Input::PeerConnected { peer });
    assert!(core.sends_snapshot(&snapshot));
    assert_eq!(
        core.needed_from().min(),
        Some(LogIndex(11)),
        "what is behind it"
    );
    matched(&mut core, node_id(3), 10);
    assert!(!core.sends_snapshot(&snapshot));
}

/// How a peer comes to ask for a snapshot again.
#[derive(Clone, Copy, Debug)]
enum Anew {
    /// It says that it has nothing of it.
    Asked,
    /// It was away before it could say anything.
    Away,
    /// It has a part.
    Halfway,
}

#[test]
fn who_begins_a_snapshot_anew_is_sent_the_newest() {
    for how in [Anew::Asked, Anew::Away, Anew::Halfway] {
        begins_anew(how);
    }
}

fn begins_anew(how: Anew) {
    let mut core = leader();
    let bytes = 1;
    steps(&mut core, Input::Propose { count: 9, bytes });
    persisted(&mut core, 10);
    matched(&mut core, node_id(2), 10);
    let [older, newer] = [5, 9].map(|index| Snapshot {
        last: place(1, index),
        bytes: 2,
        id: index,
    });
    let compacted = |snapshot: Snapshot| Input::Compacted {
        snapshot,
        first_index: snapshot.last.index.next(),
    };
    steps(&mut core, compacted(older));
    let peer = node_id(3);
    steps(&mut core, Input::PeerConnected { peer });
    assert!(core.sends_snapshot(&older));
    steps(&mut core, compacted(newer));
    assert!(core.sends_snapshot(&older), "what is on its way goes on");
    let answered = |next_offset| {
        let snapshot = older;
        let body = Body::SnapshotReply {
            snapshot,
            next_offset,
        };
        heard(peer, 1, body)
    };
    match how {
        Anew::Asked => steps(&mut core, answered(0)),
        Anew::Away => steps(&mut core, Input::PeerConnected { peer }),
        Anew::Halfway => {
            steps(&mut core, answered(1));
            steps(&mut core, Input::PeerConnected { peer })
        }
    };
    let wanted = match how {
        Anew::Asked | Anew::Away => newer,
        Anew::Halfway => older,
    };
    assert!(core.sends_snapshot(&wanted), "{how:?}");
}
