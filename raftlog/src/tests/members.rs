//! Cluster data directories: creation, startup checks and snapshot installation.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::dir::{Dir, EIO};
use crate::admission::Incarnation;
use crate::error::OpenError;
use crate::fs::MemFs;
use crate::limits::{BLOCK_BYTES, MIN_SEGMENT_BYTES};
use crate::raft::{Config, ConfigEntry, EntryId};
use crate::snapshot::{SnapshotReader, SnapshotSpec, SnapshotWriter};
use crate::types::{BootId, ClusterId, Durability, LogIndex, Mode, NodeId, Position, Term};
use crate::wal::batch::{Control, EntryKind};
use crate::wal::blocking;
use crate::wal::segment;
use crate::{LogReader, NewMember, OpenOptions, OpenedMember, Verdict};

pub(super) const BOOT: BootId = BootId([1; 16]);
pub(super) const NEXT_BOOT: BootId = BootId([2; 16]);
pub(super) const CLUSTER: ClusterId = ClusterId([7; 16]);
const NOW_UNIX_S: u64 = 1_700_000_000;

fn members() -> Config {
    let nodes = [1, 2, 3].map(|node| NodeId([node; 16]));
    Config::new(&nodes, &[]).unwrap()
}

fn first_index() -> LogIndex {
    LogIndex(crate::limits::FIRST_INDEX)
}

pub(super) fn new_member(genesis: bool) -> NewMember {
    NewMember {
        cluster_id: CLUSTER,
        node_id: NodeId([1; 16]),
        genesis: genesis.then(members),
        now_unix_s: NOW_UNIX_S,
        segment_bytes: MIN_SEGMENT_BYTES,
    }
}

pub(super) fn options(boot_id: BootId) -> OpenOptions {
    OpenOptions {
        boot_id,
        now_unix_s: NOW_UNIX_S,
        segment_bytes: MIN_SEGMENT_BYTES,
        retired_segments: 2,
        new_incarnation: Incarnation([9; 16]),
        ..OpenOptions::default()
    }
}

pub(super) fn open(dir: &Dir) -> OpenedMember {
    dir.open_member(&options(BOOT)).unwrap()
}

fn refusal(dir: &Dir) -> OpenError {
    dir.open_member(&options(BOOT)).unwrap_err()
}

pub(super) fn append(opened: &mut OpenedMember, term: u64, payload: &[u8]) -> LogIndex {
    let log = &mut opened.opened.log;
    blocking::ensure_spare(log).unwrap();
    let mut batch = log.begin(Vec::new());
    batch.push(EntryKind::Command, Term(term), payload).unwrap();
    let write = log.finish(batch).unwrap();
    let index = write.last_index;
    blocking::append(log, write).unwrap();
    index
}

/// Appends `count` entries in one batch.
pub(super) fn append_many(opened: &mut OpenedMember, term: u64, count: u64) {
    let log = &mut opened.opened.log;
    blocking::ensure_spare(log).unwrap();
    let mut batch = log.begin(Vec::new());
    for _ in 0..count {
        batch
            .push(EntryKind::Command, Term(term), b"one of many")
            .unwrap();
    }
    let write = log.finish(batch).unwrap();
    blocking::append(log, write).unwrap();
}

pub(super) fn entries(opened: &OpenedMember) -> Vec<(u64, u64)> {
    let mut entries = Vec::new();
    for location in opened.opened.log.batches() {
        entries.extend(location.entries().map(|e| (e.index.0, e.term.0)));
    }
    entries
}

fn created_member() -> (tempfile::TempDir, Dir) {
    let temp = tempfile::tempdir().unwrap();
    let dir = Dir::on_os(temp.path().join("node"));
    dir.create_member(&new_member(true)).unwrap();
    (temp, dir)
}

#[test]
fn founding_member_has_initial_config() {
    let (_temp, dir) = created_member();
    let opened = open(&dir);
    assert_eq!(opened.opened.identity.cluster_id, CLUSTER);
    assert_eq!(opened.opened.identity.mode, Mode::Cluster);
    let base = first_index().previous();
    assert_eq!(opened.opened.log.index().base(), base);
    let genesis = ConfigEntry {
        index: base,
        config: members(),
    };
    assert_eq!(opened.configs, [genesis]);
    assert_eq!(opened.opened.log.next_index(), first_index());
}

#[test]
fn joining_member_starts_empty() {
    let temp = tempfile::tempdir().unwrap();
    let dir = Dir::on_os(temp.path().join("data"));
    dir.create_member(&new_member(false)).unwrap();
    let opened = open(&dir);
    assert_eq!(opened.opened.log.index().base(), LogIndex(0));
    assert_eq!(opened.configs.len(), 1);
    assert_eq!(opened.configs[0].config, Config::unknown());
    assert!(opened.opened.snapshot.is_none());
}

#[test]
fn counts_starts_and_keeps_incarnation() {
    let (_temp, dir) = created_member();
    for start in 1..=3 {
        let mut other = options(BOOT);
        if start > 1 {
            other.new_incarnation = Incarnation([start; 16]);
        }
        let opened = dir.open_member(&other).unwrap();
        assert_eq!(opened.incarnation, Incarnation([9; 16]));
        assert_eq!(opened.opened.store.state().starts, u64::from(start));
    }
}

#[test]
fn rejects_non_member_directories() {
    let temp = tempfile::tempdir().unwrap();
    let dir = Dir::on_os(temp.path().join("data"));
    assert!(matches!(refusal(&dir), OpenError::NotInitialized { .. }));
    assert!(!dir.exists(), "startup must not create the directory");
    fs::create_dir(&*dir).unwrap();
    assert!(matches!(refusal(&dir), OpenError::NotInitialized { .. }));
    assert_eq!(fs::read_dir(&*dir).unwrap().count(), 0);

    // A single node's directory cannot be opened in cluster mode.
    let single = Dir::on_os(temp.path().join("single"));
    drop(single.open_single(&options(BOOT)).unwrap());
    let refused = refusal(&single);
    assert!(
        matches!(
            refused,
            OpenError::WrongMode {
                found: Mode::Single,
                ..
            }
        ),
        "{refused}"
    );
    // A cluster node's directory cannot be opened in single mode.
    dir.create_member(&new_member(true)).unwrap();
    let refused = dir.open_single(&options(BOOT)).unwrap_err();
    assert!(
        matches!(
            refused,
            OpenError::WrongMode {
                found: Mode::Cluster,
                ..
            }
        ),
        "{refused}"
    );
    // Creation never overwrites an existing directory.
    for existing in [&single, &dir] {
        let refused = existing.create_member(&new_member(true)).unwrap_err();
        assert!(matches!(refused, OpenError::Foreign { .. }), "{refused}");
    }
    fs::write(temp.path().join("file"), b"mine").unwrap();
    let refused = Dir::on_os(temp.path().into())
        .create_member(&new_member(true))
        .unwrap_err();
    assert!(matches!(refused, OpenError::Foreign { .. }), "{refused}");
}

#[test]
fn rejects_second_process() {
    let (_temp, dir) = created_member();
    let opened = open(&dir);
    assert!(matches!(refusal(&dir), OpenError::Locked { .. }));
    drop(opened);
    drop(open(&dir));
}

#[test]
fn waits_for_in_flight_writes() {
    let (temp, dir) = created_member();
    // Release the directory lock but keep a segment open, as an in-flight write would.
    let opened = open(&dir);
    let written = opened.opened.log.segments().next().unwrap().clone();
    drop(opened);
    let log_dir = dir.join(crate::datadir::LOG_DIR);
    let refused = segment::await_writes(&dir.fs, &log_dir, Duration::from_millis(20)).unwrap_err();
    assert!(
        matches!(refused, OpenError::WriteInFlight { .. }),
        "{refused}"
    );

    let done = Arc::new(AtomicBool::new(false));
    let kernel = {
        let done = Arc::clone(&done);
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(50));
            done.store(true, Ordering::SeqCst);
            drop(written);
        })
    };
    drop(open(&dir));
    assert!(
        done.load(Ordering::SeqCst),
        "startup should wait for the previous process's in-flight write"
    );
    kernel.join().unwrap();
    segment::await_writes(&dir.fs, &log_dir, Duration::ZERO).unwrap();
    segment::await_writes(&dir.fs, &temp.path().join("none"), Duration::ZERO).unwrap();
}

#[test]
fn rejects_lost_incarnation_or_memory_log() {
    let (_temp, dir) = created_member();
    let mut opened = open(&dir);
    append(&mut opened, 1, b"known to others");
    drop(opened);
    let file = dir.join("incarnation");
    let kept = fs::read(&file).unwrap();
    fs::remove_file(&file).unwrap();
    assert!(matches!(refusal(&dir), OpenError::Corrupt { .. }));
    let mut flipped = kept.clone();
    flipped[20] ^= 1;
    fs::write(&file, &flipped).unwrap();
    assert!(matches!(refusal(&dir), OpenError::Corrupt { .. }));
    fs::write(&file, &kept).unwrap();
    drop(open(&dir));

    // Under memory durability, a reboot loses the log.
    let memory = |boot_id| OpenOptions {
        durability: Durability::Memory,
        ..options(boot_id)
    };
    let mut opened = dir.open_member(&memory(BOOT)).unwrap();
    append(&mut opened, 1, b"in memory");
    drop(opened);
    let refused = dir.open_member(&memory(NEXT_BOOT)).unwrap_err();
    assert!(
        matches!(refused, OpenError::MemoryLogLost { .. }),
        "{refused}"
    );
    // A process crash alone loses no data.
    drop(dir.open_member(&memory(BOOT)).unwrap());
}

#[test]
fn rejects_retired_directory() {
    let (_temp, dir) = created_member();
    drop(open(&dir));
    crate::retire(&dir.fs, &dir, 19, "an old backup").unwrap();
    crate::retire(&dir.fs, &dir, 18, "replaced too").unwrap();
    let starts = || {
        crate::datadir::hardstate::read_only(&dir.fs, &dir)
            .unwrap()
            .starts
    };
    let before = starts();
    for _ in 0..3 {
        let refused = refusal(&dir);
        let is_expected = matches!(
            &refused,
            OpenError::Retired { code: Some(19), reason, .. } if reason == "an old backup"
        );
        assert!(is_expected, "{refused}");
    }
    assert_eq!(
        starts(),
        before,
        "a rejected start must not increment the start counter"
    );
    // The `retired` marker file must prevent the node from starting even if the file is corrupt.
    for content in [&b""[..], b"\xff\xff", b"300 what", &[b'x'; 10_000]] {
        fs::write(dir.join("retired"), content).unwrap();
        let refused = refusal(&dir);
        let is_expected = matches!(refused, OpenError::Retired { code: None, .. });
        assert!(is_expected, "{refused}");
    }
}

#[test]
fn interrupted_creation_can_be_retried() {
    let mut failures = 0;
    for step in 0.. {
        let dir = Dir::on(MemFs::new());
        let created = dir.failing_after(step, || dir.create_member(&new_member(true)));
        if created.is_ok() {
            break;
        }
        failures += 1;
        match dir.open_member(&options(BOOT)) {
            // Opening can succeed when creation failed at its very last step, the directory sync.
            Ok(opened) => assert_eq!(opened.configs[0].config, members()),
            Err(error) => {
                assert!(
                    matches!(error, OpenError::NotInitialized { .. }),
                    "step {step}: {error}"
                );
                dir.create_member(&new_member(true)).unwrap();
                assert_eq!(open(&dir).configs[0].config, members());
            }
        }
    }
    assert!(failures > 15, "only {failures} steps were tested");
}

#[test]
fn rejects_directory_with_creation_marker() {
    let (_temp, dir) = created_member();
    fs::write(dir.join("creating"), b"").unwrap();
    assert!(matches!(refusal(&dir), OpenError::NotInitialized { .. }));
}

#[test]
fn trims_torn_tail_without_index_gap() {
    let (_temp, dir) = created_member();
    let mut opened = open(&dir);
    let kept = append(&mut opened, 1, b"kept");
    let torn = opened.opened.log.written_end();
    append(&mut opened, 1, &[1; 2 * BLOCK_BYTES]);
    drop(opened);
    let file = dir.join("log/00000001.seg");
    let mut bytes = fs::read(&file).unwrap();
    let at = torn.offset() as usize + BLOCK_BYTES;
    bytes[at..at + BLOCK_BYTES].fill(0);
    fs::write(&file, bytes).unwrap();
    let mut opened = dir.open_member(&options(NEXT_BOOT)).unwrap();
    let trimmed = opened.opened.recovery.trimmed;
    assert_eq!(trimmed.map(|trimmed| trimmed.at), Some(torn));
    // Unlike a single node, a cluster node does not skip log indexes during recovery: any
    // acknowledged entry that it lost still exists on other nodes.
    assert_eq!(opened.opened.recovery.gap, None);
    assert_eq!(append(&mut opened, 2, b"from the leader"), kept.next());
}

/// Simulates receiving a snapshot that ends at `last`.
pub(super) fn receive(opened: &OpenedMember, last: EntryId, config: ConfigEntry) {
    let sender = Dir::in_memory();
    let mut writer = SnapshotWriter::create(&SnapshotSpec {
        token_offset: 0,
        removed: Vec::new(),
        fs: sender.fs.clone(),
        dir: sender.to_path_buf(),
        cluster_id: CLUSTER,
        meta: crate::snapshot::SnapshotMeta {
            index: last.index,
            term: last.term,
            // A position in the sender's log, far ahead of this node's.
            position: Position::from_u64(u64::from(u32::MAX) << 32),
        },
        config,
    })
    .unwrap();
    writer.chunk(1, b"some state").unwrap();
    writer.finish().unwrap();
    let reader = SnapshotReader::open(&sender.fs, &sender, CLUSTER, last.index).unwrap();
    let bytes = sender.fs.read(reader.path()).unwrap();
    let log = &opened.opened.log;
    log.fs()
        .write_synced(&log.install_spec().received_path(), &bytes)
        .unwrap();
}

pub(super) fn last_at(ahead: u64, term: u64) -> EntryId {
    EntryId {
        index: first_index().plus(ahead),
        term: Term(term),
    }
}

pub(super) fn entry_of(last: EntryId) -> ConfigEntry {
    ConfigEntry {
        index: last.index.previous(),
        config: members(),
    }
}

/// Appends the reset record that follows a snapshot install.
fn reset(opened: &mut OpenedMember, last: EntryId) {
    let log = &mut opened.opened.log;
    blocking::ensure_spare(log).unwrap();
    if let Some(ceiling) = log.ceiling_due(Some(last.index.next())) {
        opened.opened.store.raise_ceiling(ceiling).unwrap();
        log.ceiling_raised(ceiling);
    }
    let control = Control::Reset {
        index: last.index,
        term: last.term,
    };
    let batch = log.begin_with(Vec::new(), control);
    let write = log.finish(batch).unwrap();
    blocking::append(log, write).unwrap();
}

#[test]
fn ceiling_is_lowered_only_while_the_tail_is_certain() {
    let (_temp, dir) = created_member();
    let usual = first_index().plus(crate::limits::SYNC_CEILING_STEP);
    // As after the loss of many batches.
    let high = usual.plus(1_000_000);
    for (uncertain_term, expected) in [(Some(Term(1)), high), (None, usual)] {
        let mut opened = open(&dir).opened;
        let change = |state: &mut crate::NodeState| {
            (state.ceiling, state.uncertain_term) = (high, uncertain_term);
        };
        opened.store.update(change).unwrap();
        drop(opened);
        let opened = open(&dir).opened;
        assert_eq!(opened.store.state().ceiling, expected);
        assert_eq!(opened.log.ceiling(), Some(expected));
    }
}

#[test]
fn verify_and_recovery_both_detect_a_missing_snapshot() {
    let (_temp, unused) = created_member();
    let genesis = format!("snapshots/{:016x}.snap", first_index().previous().0);
    fs::remove_file(unused.join(genesis)).unwrap();
    let (_temp, compacted) = created_member();
    reset(&mut open(&compacted), last_at(100, 2));
    for dir in [unused, compacted] {
        let report = LogReader::open(&dir.fs, &dir)
            .unwrap()
            .verify(BOOT)
            .unwrap();
        let Verdict::Corrupt { reason, .. } = report.verdict else {
            panic!("{report:?}");
        };
        assert!(reason.contains("the snapshot that precedes"), "{reason}");
        assert!(refusal(&dir).to_string().contains(reason));
    }
}

#[test]
fn recovers_installed_snapshot_with_or_without_reset() {
    for is_reset in [false, true] {
        let temp = tempfile::tempdir().unwrap();
        let dir = Dir::on_os(temp.path().join("data"));
        dir.create_member(&new_member(false)).unwrap();
        let mut opened = open(&dir);
        let last = last_at(50, 3);
        receive(&opened, last, entry_of(last));
        let spec = opened.opened.log.install_spec();
        let reader = spec.install(&last, &entry_of(last)).unwrap();
        let reader = reader.unwrap();
        assert_eq!(
            reader.meta().position,
            Position::ZERO,
            "an installed snapshot must not keep a position that refers to the leader's log \
             files"
        );
        assert!(!spec.received_path().exists());
        if is_reset {
            reset(&mut opened, last);
            append(&mut opened, 3, b"after the snapshot");
        }
        drop(opened);
        for _ in 0..2 {
            let opened = open(&dir);
            assert_eq!(opened.opened.log.index().base(), last.index);
            assert_eq!(opened.opened.log.index().base_term(), last.term);
            assert_eq!(opened.configs[0], entry_of(last));
            let snapshot = opened.opened.snapshot.as_ref().unwrap();
            assert_eq!(snapshot.meta().index, last.index);
            let after = is_reset.then_some((last.index.next().0, 3));
            assert_eq!(entries(&opened), Vec::from_iter(after));
        }
        let mut opened = open(&dir);
        let next = append(&mut opened, 4, b"next");
        assert_eq!(next, last.index.plus(if is_reset { 2 } else { 1 }));
        drop(opened);
        assert_eq!(entries(&open(&dir)).last(), Some(&(next.0, 4)));
    }
}

#[test]
fn keeps_log_only_if_it_matches_snapshot() {
    let last = last_at(50, 3);
    // The snapshot ends at entry 51, term 3. Three cases for the log's entry 51: it is from term 2
    // (a conflict), it starts term 3, or it is in the middle of term 3.
    for (earlier, kept) in [(80, 0), (50, 30), (20, 60)] {
        let (_temp, dir) = created_member();
        let mut opened = open(&dir);
        append_many(&mut opened, 2, earlier);
        append_many(&mut opened, 3, 80 - earlier);
        let end = opened.opened.log.next_index();
        receive(&opened, last, entry_of(last));
        let installed = opened.opened.log.install_spec();
        let installed = installed.install(&last, &entry_of(last));
        assert!(installed.unwrap().is_some());
        drop(opened);
        for _ in 0..2 {
            let opened = open(&dir);
            let index = opened.opened.log.index();
            assert_eq!((index.base(), index.base_term()), (last.index, last.term));
            let expected = if kept == 0 { last.index.next() } else { end };
            assert_eq!(
                index.next_index(),
                expected,
                "wrong next index in the case with {earlier} entries from the earlier term"
            );
            assert!(entries(&opened).iter().all(|(_, term)| *term == 3));
        }
    }
}

#[test]
fn reset_log_requires_its_snapshot() {
    let (_temp, dir) = created_member();
    let last = last_at(50, 3);
    let opened = open(&dir);
    receive(&opened, last, entry_of(last));
    let installed = opened.opened.log.install_spec();
    let installed = installed.install(&last, &entry_of(last));
    assert!(installed.unwrap().is_some());
    drop(opened);
    let mut opened = open(&dir);
    append(&mut opened, 3, b"after the snapshot");
    let file = opened.opened.log.snapshot_path(last.index);
    drop(opened);
    let intact = fs::read(&file).unwrap();
    let mut damaged = intact.clone();
    damaged[BLOCK_BYTES + 20] ^= 1;
    fs::write(&file, damaged).unwrap();
    let refused = refusal(&dir);
    assert!(
        matches!(&refused, OpenError::Corrupt { file: named, .. } if *named == file),
        "{refused}"
    );
    fs::remove_file(&file).unwrap();
    let refused = refusal(&dir);
    assert!(matches!(refused, OpenError::Corrupt { .. }), "{refused}");
    fs::write(&file, intact).unwrap();
    assert_eq!(entries(&open(&dir)), [(last.index.next().0, 3)]);
}

#[test]
fn recovery_after_install_is_crash_safe() {
    for stale_entries in [0, 80] {
        every_step_fails_once(stale_entries);
    }
}

/// `stale_entries` is the number of local entries that conflict with the snapshot.
fn every_step_fails_once(stale_entries: u64) {
    let last = last_at(50, 3);
    let data = Dir::in_memory();
    data.create_member(&new_member(stale_entries > 0)).unwrap();
    let mut opened = open(&data);
    if stale_entries > 0 {
        append_many(&mut opened, 2, stale_entries);
    }
    receive(&opened, last, entry_of(last));
    let spec = opened.opened.log.install_spec();
    let installed = spec.install(&last, &entry_of(last));
    assert!(installed.unwrap().is_some());
    drop(opened);
    let (mut failed, mut succeeded) = (0, 0);
    for step in 0.. {
        for power_fails in [false, true] {
            let dir = data.copy();
            let result = dir.failing_after(step, || dir.open_member(&options(BOOT)));
            match result {
                Ok(opened) => {
                    drop(opened);
                    succeeded += 1;
                }
                Err(error) => {
                    let is_expected =
                        matches!(&error, OpenError::Io { path, .. } if path.starts_with(&*dir));
                    assert!(is_expected && error.to_string().contains(EIO), "{error}");
                    failed += 1;
                }
            }
            let next = match power_fails {
                true => {
                    dir.disk().lose_unsynced(|_, _| false);
                    NEXT_BOOT
                }
                false => BOOT,
            };
            let reopened = dir.open_member(&options(next));
            let reopened = reopened.unwrap_or_else(|error| {
                panic!("step {step}, power_fails={power_fails}: {error:?}")
            });
            assert_eq!(
                reopened.opened.log.index().base(),
                last.index,
                "step {step}"
            );
            assert_eq!(reopened.opened.log.index().base_term(), last.term);
            assert_eq!(
                (reopened.configs[0], entries(&reopened)),
                (entry_of(last), vec![])
            );
        }
        if succeeded > 6 {
            break;
        }
    }
    assert!(
        failed > 60,
        "expected more than 60 starts to hit an injected fault, got {failed}"
    );
}

#[test]
fn install_is_atomic_under_power_loss() {
    let last = last_at(50, 3);
    let (mut before, mut after) = (0, 0);
    for step in 0.. {
        let dir = Dir::in_memory();
        dir.create_member(&new_member(true)).unwrap();
        let mut opened = open(&dir);
        let kept = append(&mut opened, 1, b"its own");
        receive(&opened, last, entry_of(last));
        let spec = opened.opened.log.install_spec();
        let installed = dir.failing_after(step, || spec.install(&last, &entry_of(last)));
        drop(opened);
        dir.disk().lose_unsynced(|_, _| false);
        let opened = dir.open_member(&options(NEXT_BOOT)).unwrap();
        if opened.opened.log.index().base() == last.index {
            assert_eq!(entries(&opened), []);
            after += 1;
        } else {
            assert_eq!(entries(&opened), [(kept.0, 1)]);
            assert_eq!(opened.configs[0].config, members());
            before += 1;
        }
        if installed.is_ok() {
            let base = opened.opened.log.index().base();
            assert_eq!(
                base, last.index,
                "a completed install should survive power loss"
            );
            break;
        }
    }
    assert!(
        before > 3,
        "too few power losses interrupted the snapshot install: {before} runs recovered the \
         old state, {after} the new state"
    );
}

#[test]
fn install_rejects_invalid_snapshot() {
    let (_temp, dir) = created_member();
    let opened = open(&dir);
    let spec = opened.opened.log.install_spec();
    let last = last_at(50, 3);
    let try_with = |change: &dyn Fn(&mut Vec<u8>), last: EntryId, config: ConfigEntry| {
        receive(&opened, last_at(50, 3), entry_of(last_at(50, 3)));
        let mut bytes = fs::read(spec.received_path()).unwrap();
        change(&mut bytes);
        fs::write(spec.received_path(), bytes).unwrap();
        spec.install(&last, &config).unwrap().is_some()
    };
    let config = entry_of(last);
    assert!(!try_with(
        &|bytes| bytes.truncate(bytes.len() - 1),
        last,
        config
    ));
    assert!(!try_with(&|bytes| bytes.push(0), last, config));
    for at in [0, 20, 60] {
        assert!(
            !try_with(&|bytes| bytes[at] ^= 1, last, config),
            "byte {at}"
        );
    }
    assert!(!try_with(
        &|bytes| {
            let end = bytes.len() - 30;
            bytes[end] ^= 1
        },
        last,
        config
    ));
    assert!(
        !try_with(&|_| {}, last_at(51, 3), config),
        "wrong index was accepted"
    );
    assert!(
        !try_with(&|_| {}, last_at(50, 4), config),
        "wrong term was accepted"
    );
    let other = ConfigEntry {
        index: config.index.previous(),
        ..config
    };
    assert!(
        !try_with(&|_| {}, last, other),
        "wrong configuration was accepted"
    );
    drop(opened);
    let opened = open(&dir);
    assert_eq!(opened.opened.log.index().base(), first_index().previous());
    assert_eq!(opened.configs[0].config, members());
}
