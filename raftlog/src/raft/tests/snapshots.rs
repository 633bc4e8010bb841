//! Races during snapshot installation on a follower.

use super::network::node_id;
use crate::raft::{
    AppendKind, Body, Config, ConfigEntry, Core, EntryId, Input, Message, Output, Run, Snapshot,
    Start, Timing,
};
use crate::types::{HardState, LogIndex, NodeId, Term};

const SIZE: u32 = 100;

fn entry_id(index: u64) -> EntryId {
    EntryId {
        term: Term(u64::from(index > 0)),
        index: LogIndex(index),
    }
}

fn snapshot(last: u64) -> Snapshot {
    Snapshot {
        last: entry_id(last),
        bytes: u64::from(SIZE),
        id: last,
    }
}

fn members() -> Config {
    let ids: Vec<NodeId> = (1..=3).map(node_id).collect();
    Config::new(&ids, &[]).unwrap()
}

/// Node 1 of three, in term 1 with an empty log.
fn follower() -> Core {
    let hard_state = HardState {
        term: Term(1),
        voted_for: None,
    };
    let start = Start {
        uncertain_term: None,
        known_commit: LogIndex(0),
        ceiling: LogIndex(0),
        exclusion: None,
        node_id: node_id(1),
        hard_state,
        base: EntryId::default(),
        extents: Vec::new(),
        snapshot: None,
        configs: vec![ConfigEntry {
            index: LogIndex(0),
            config: members(),
        }],
        timing: Timing::default(),
        seed: 1,
    };
    let mut core = Core::new(start).unwrap();
    assert_eq!(
        core.next_deadline_ms(),
        0,
        "the first tick should be due immediately"
    );
    step(&mut core, Input::Tick { now_ms: 7 });
    assert!(core.next_deadline_ms() > 7);
    core
}

fn step(core: &mut Core, input: Input) -> Vec<Output> {
    let mut outputs = Vec::new();
    core.step(input, &mut outputs);
    outputs
}

fn from_leader(body: Body) -> Input {
    Input::Received {
        from: node_id(2),
        message: Message {
            term: Term(1),
            body,
        },
    }
}

fn chunk(snapshot: Snapshot) -> Input {
    chunk_with(snapshot, 0)
}

fn chunk_with(snapshot: Snapshot, config_index: u64) -> Input {
    from_leader(Body::SnapshotChunk {
        snapshot,
        config: ConfigEntry {
            index: LogIndex(config_index),
            config: members(),
        },
        offset: 0,
        bytes: SIZE,
    })
}

fn entries(count: u32) -> Input {
    from_leader(Body::Append {
        previous: entry_id(0),
        run: Run {
            term: Term(1),
            count,
            bytes: 8,
            kind: AppendKind::Commands,
        },
        commit: LogIndex(0),
    })
}

fn stored(snapshot: Snapshot) -> Input {
    Input::SnapshotChunkStored {
        snapshot,
        next_offset: snapshot.bytes,
    }
}

fn installs(outputs: &[Output], wanted: Snapshot) -> bool {
    outputs
        .iter()
        .any(|o| matches!(o, Output::InstallSnapshot { snapshot, .. } if *snapshot == wanted))
}

#[test]
fn skips_install_if_log_caught_up() {
    let mut core = follower();
    step(&mut core, chunk(snapshot(5)));
    step(&mut core, entries(6));
    assert_eq!(core.last_index(), LogIndex(6));
    let outputs = step(&mut core, stored(snapshot(5)));
    assert!(!installs(&outputs, snapshot(5)), "{outputs:?}");
    // The abandoned snapshot must not block a later one.
    step(&mut core, chunk(snapshot(9)));
    let outputs = step(&mut core, stored(snapshot(9)));
    assert!(installs(&outputs, snapshot(9)), "{outputs:?}");
}

#[test]
fn installs_one_snapshot_at_a_time() {
    let mut core = follower();
    step(&mut core, chunk(snapshot(5)));
    assert!(installs(&step(&mut core, stored(snapshot(5))), snapshot(5)));
    assert_eq!(step(&mut core, chunk(snapshot(9))), []);
    let valid = true;
    let installed = Input::SnapshotInstalled {
        snapshot: snapshot(5),
        valid,
    };
    step(&mut core, installed);
    assert_eq!(core.commit(), LogIndex(5));
    let outputs = step(&mut core, chunk(snapshot(9)));
    assert!(
        matches!(outputs[..], [Output::StoreSnapshotChunk { .. }]),
        "{outputs:?}"
    );
}

#[test]
fn ignores_stale_snapshot_completions() {
    let mut core = follower();
    let installed = |snapshot| Input::SnapshotInstalled {
        snapshot,
        valid: true,
    };
    assert_eq!(step(&mut core, stored(snapshot(5))), []);
    assert_eq!(step(&mut core, installed(snapshot(5))), []);
    // A newer snapshot arrives while a chunk of the older snapshot is still being written.
    step(&mut core, chunk(snapshot(5)));
    step(&mut core, chunk(snapshot(9)));
    assert_eq!(step(&mut core, stored(snapshot(5))), []);
    assert_eq!(
        step(&mut core, installed(snapshot(9))),
        [],
        "the install report should be ignored: the snapshot is not fully stored yet"
    );
    let zero = LogIndex(0);
    assert_eq!((core.commit(), core.last_index()), (zero, zero));
}

#[test]
fn ignores_outdated_local_snapshot() {
    let mut core = follower();
    step(&mut core, chunk(snapshot(9)));
    step(&mut core, stored(snapshot(9)));
    let installed = Input::SnapshotInstalled {
        snapshot: snapshot(9),
        valid: true,
    };
    step(&mut core, installed);
    let late = Input::Compacted {
        snapshot: snapshot(5),
        first_index: LogIndex(6),
    };
    assert_eq!(step(&mut core, late), []);
    assert_eq!(core.last_index(), LogIndex(9));
    assert_eq!(
        core.term_at(LogIndex(9)),
        Some(Term(1)),
        "the log must still start at the newer snapshot"
    );
}

#[test]
fn failed_install_restarts_the_transfer() {
    let mut core = follower();
    let wanted = snapshot(9);
    let failed = Input::SnapshotInstalled {
        snapshot: wanted,
        valid: false,
    };
    let restart = Body::SnapshotReply {
        snapshot: wanted,
        next_offset: 0,
    };
    for is_stored in [false, true] {
        let outputs = step(&mut core, chunk(wanted));
        let stores =
            |output: &Output| matches!(output, Output::StoreSnapshotChunk { offset: 0, .. });
        assert!(outputs.iter().any(stores), "{outputs:?}");
        if is_stored {
            assert!(installs(&step(&mut core, stored(wanted)), wanted));
        }
        let outputs = step(&mut core, failed);
        let is_restart = |output: &Output| matches!(output, Output::Send { message, .. } if message.body == restart);
        assert!(outputs.len() == 1 && is_restart(&outputs[0]), "{outputs:?}");
        // The failed install leaves the log unchanged and usable.
        assert_eq!(core.last_index(), LogIndex(0));
    }
    step(&mut core, entries(6));
    assert_eq!(core.last_index(), LogIndex(6));
}

#[test]
fn rejects_config_newer_than_snapshot() {
    for (config_index, accepted) in [(0, true), (50, true), (51, false)] {
        let mut core = follower();
        let outputs = step(&mut core, chunk_with(snapshot(50), config_index));
        let store = |output: &Output| matches!(output, Output::StoreSnapshotChunk { .. });
        assert_eq!(
            outputs.iter().any(store),
            accepted,
            "configuration index {config_index}"
        );
    }
}
