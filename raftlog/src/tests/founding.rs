//! A cluster that is founded on a single node's data.

use std::path::{Path, PathBuf};

use super::dir::Dir;
use super::members::{BOOT, CLUSTER, NEXT_BOOT, new_member, options};
use crate::fs::Fs;
use crate::limits::BLOCK_BYTES;
use crate::{
    ClusterId, DataDir, InitialState, Mode, NewMember, NodeId, OpenError, OpenOptions,
    StoppedSingle,
};

const OTHER: ClusterId = ClusterId([8; 16]);

fn state() -> InitialState {
    InitialState {
        token_offset: 77,
        command_format: crate::CommandFormat::V2,
        chunks: vec![(2, b"first".into()), (3, b"other".into())],
    }
}

fn single() -> Dir {
    let dir = Dir::in_memory();
    dir.open_single(&options(BOOT)).unwrap();
    dir.disk().sync_all();
    dir
}

/// Each attempt that starts over has its own directories.
fn members(cluster_id: ClusterId) -> [PathBuf; 3] {
    [1, 2, 3].map(|node| format!("/{cluster_id}-{node}").into())
}

/// Follows the steps in [`crate::datadir::founding`], and returns the cluster that it has completed.
fn found(dir: &Dir, new_id: ClusterId) -> Result<ClusterId, OpenError> {
    let single = StoppedSingle::lock(&dir.fs, dir)?;
    let successor = DataDir::successor(&dir.fs, dir)?.map(|it| it.0);
    for (node, path) in (1..).zip(members(new_id)).filter(|_| successor.is_none()) {
        let member = NewMember {
            cluster_id: new_id,
            node_id: NodeId([node; 16]),
            ..new_member(true)
        };
        single.prepare_member(&path, &member, &state())?;
    }
    let cluster_id = successor.unwrap_or(new_id);
    let retirement = single.retire(cluster_id, Path::new("/"))?;
    members(cluster_id)
        .iter()
        .try_for_each(|it| retirement.activate(it))?;
    Ok(cluster_id)
}

fn on(fs: &Fs) -> OpenOptions {
    OpenOptions {
        fs: fs.clone(),
        ..options(NEXT_BOOT)
    }
}

fn state_of(fs: &Fs, member: &Path) -> Result<InitialState, OpenError> {
    let opened = DataDir::open_member(member, &on(fs))?.opened;
    let (mut snapshot, mut body, mut chunks) = (opened.snapshot.unwrap(), Vec::new(), Vec::new());
    while let Some(items) = snapshot.next_chunk(&mut body)? {
        chunks.push((items, body.clone()));
    }
    let token_offset = snapshot.token_offset();
    Ok(InitialState {
        token_offset,
        command_format: opened.store.state().command_format,
        chunks,
    })
}

/// Whether the single node can start, and how many members of each cluster can start or be installed.
fn startable(dir: &Dir) -> (bool, [usize; 2]) {
    let copy = dir.copy();
    let can_run = |path: &&PathBuf| {
        DataDir::plan_install(path, Path::new("/live"), &on(&copy.fs)).is_ok()
            || state_of(&copy.fs, path).is_ok()
    };
    let counts = [CLUSTER, OTHER].map(|id| members(id).iter().filter(can_run).count());
    (copy.open_single(&options(NEXT_BOOT)).is_ok(), counts)
}

#[track_caller]
fn assert_can_finish(dir: &Dir, case: &str) {
    let (is_single_alive, [founded, _]) = startable(dir);
    assert!(!is_single_alive || founded == 0, "{case}: both can start");
    let cluster_id = found(dir, OTHER).expect(case);
    assert_eq!(cluster_id == OTHER, is_single_alive, "{case}");
    dir.disk().lose_unsynced(|_, _| false);
    let counts = [CLUSTER, OTHER].map(|id| if id == cluster_id { 3 } else { 0 });
    assert_eq!(startable(dir), (false, counts), "{case}");
    for member in members(cluster_id) {
        assert_eq!(state_of(&dir.fs, &member).expect(case), state());
    }
}

#[test]
#[ignore = "slow: make slow-tests"]
fn an_interruption_at_any_step_leaves_one_owner_of_the_data() {
    let original = single();
    for step in 0.. {
        let dir = original.copy();
        let is_done = dir.failing_after(step, || found(&dir, CLUSTER)).is_ok();
        for seed in 0..2 {
            let crashed = Dir::on(dir.disk().duplicate());
            crashed.disk().lose_power(2 * step + seed);
            assert_can_finish(&crashed, &format!("power loss at step {step}"));
        }
        assert_can_finish(&dir, &format!("failure at step {step}"));
        if is_done {
            break;
        }
    }
}

#[test]
fn a_full_disk_leaves_one_owner_of_the_data() {
    let original = single();
    for blocks in 0.. {
        let dir = original.copy();
        dir.fill_disk(blocks * BLOCK_BYTES as u64);
        let Err(error) = found(&dir, CLUSTER) else {
            break;
        };
        assert!(matches!(error, OpenError::NoSpace { .. }), "{error}");
        dir.disk().set_capacity(None);
        assert_can_finish(&dir, &format!("{blocks} free blocks"));
    }
}

#[test]
fn a_retired_node_neither_starts_nor_founds_another_cluster() {
    let dir = single();
    found(&dir, CLUSTER).unwrap();
    let started = dir.open_single(&options(BOOT)).map(drop);
    let inspected = DataDir::inspect(&dir, Mode::Single, false, &on(&dir.fs)).map(drop);
    let single = StoppedSingle::lock(&dir.fs, &dir).unwrap();
    let founded = single.retire(OTHER, Path::new("/")).map(drop);
    for result in [started, inspected, founded] {
        assert!(matches!(result, Err(OpenError::Moved { .. })), "{result:?}");
    }
}

#[test]
fn only_a_stopped_single_node_can_be_the_source() {
    let lock = |dir: &Dir| StoppedSingle::lock(&dir.fs, dir).unwrap_err();
    let (empty, member, running) = (Dir::in_memory(), Dir::in_memory(), single());
    member.create_member(&new_member(true)).unwrap();
    for dir in [empty, member] {
        assert!(matches!(lock(&dir), OpenError::NotSingle { .. }));
    }
    let _node = running.open_single(&options(BOOT)).unwrap();
    assert!(matches!(lock(&running), OpenError::Locked { .. }));
}

#[test]
fn an_installation_keeps_the_state() {
    let (dir, live) = (single(), Path::new("/live"));
    let [unused, ..] = members(found(&dir, CLUSTER).unwrap());
    let plan = DataDir::plan_install(&unused, live, &on(&dir.fs));
    let (member, initial) = plan.unwrap().unwrap();
    DataDir::create_member_with(&dir.fs, live, &member, &initial).unwrap();
    assert_eq!(state_of(&dir.fs, live).unwrap(), state());
}
