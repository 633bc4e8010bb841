use super::*;
use crate::world::rng::Rng;
use ticketing_raftlog::raft::{Config, ConfigEntry, Replacement, Slot};
use ticketing_raftlog::{NodeId, SnapshotMeta};

const BASE: EntryId = EntryId {
    term: Term(0),
    index: LogIndex(100),
};

fn write_all(log: &mut MemLog, disk: &mut Disk) {
    loop {
        while let Some(write) = log.take_write() {
            disk.write(write.segment_id, write.offset, &write.bytes);
            log.written(&write.summary);
        }
        if !log.wants_spare() {
            return;
        }
        log.make_spare(disk).expect("the disk should have space");
    }
}

fn sync(log: &mut MemLog, disk: &mut Disk) {
    let sync = disk.begin_sync();
    disk.end_sync(&sync);
    log.synced(log.written_end());
}

fn append(log: &mut MemLog, term: u64, text: &str) {
    let payload = Payload::from(text.as_bytes());
    log.append(Term(term), AppendKind::Commands, &[payload], Epoch(0));
}

#[test]
fn recovers_configurations() {
    let ids = |from: u8, to: u8| (from..to).map(|n| NodeId([n; 16])).collect::<Vec<_>>();
    let replacement = Replacement {
        slot: Slot(2),
        new: NodeId([9; 16]),
    };
    let mut disk = Disk::default();
    let mut log = MemLog::create(&mut disk, BASE);
    let mut expected = Vec::new();
    for replacement in [None, Some(replacement)] {
        append(&mut log, 1, "between");
        let config = Config::joint(&ids(1, 4), replacement, &ids(5, 6)).expect("valid");
        let kind = AppendKind::Config(config);
        log.append(Term(1), kind, &[empty_payload()], Epoch(0));
        let index = log.last().index;
        expected.push(ConfigEntry { index, config });
    }
    write_all(&mut log, &mut disk);
    let bugs = RecoveryBugs::default();
    let recovered = MemLog::recover(&mut disk, None, true, bugs).expect("recovery should succeed");
    assert_eq!(recovered.configs, expected);
}

#[test]
fn synced_entries_survive_crashes() {
    for seed in 0..200 {
        let mut rng = Rng::new(seed);
        let mut disk = Disk::default();
        let mut log = MemLog::create(&mut disk, BASE);
        let (mut synced, mut intact) = (BASE.index, true);
        for step in 0..rng.range(1, 60) {
            append(&mut log, 1 + step / 20, &format!("entry {step}"));
            if rng.chance(100) && log.last().index > synced.next() {
                let from = synced.next();
                let term = log
                    .term_at(synced)
                    .expect("the last synced entry should exist");
                log.truncate(from, term, Epoch(0));
                append(&mut log, 1 + step / 20, "another");
            }
            write_all(&mut log, &mut disk);
            if rng.chance(300) {
                sync(&mut log, &mut disk);
                synced = log.last().index;
            }
        }
        let power_lost = rng.chance(700);
        if power_lost {
            disk.lose_power(&mut rng);
        }
        if synced == BASE.index {
            continue;
        }
        let recovered = MemLog::recover(&mut disk, None, !power_lost, RecoveryBugs::default())
            .expect("recovery should succeed");
        assert_eq!(recovered.log.base(), BASE);
        for index in BASE.index.0 + 1..=synced.0 {
            let (now, then) = (
                recovered.log.entry(LogIndex(index)),
                log.entry(LogIndex(index)),
            );
            let same = now.is_some_and(|now| then.is_some_and(|t| t.payload == now.payload));
            intact &= same;
        }
        assert!(intact, "seed {seed}: a synced entry was lost or changed");
        assert!(
            power_lost || recovered.log.last() == log.last(),
            "seed {seed}: a crash without power loss must keep all writes"
        );
    }
}

#[test]
fn recovers_from_recycled_segments() {
    let mut disk = Disk::default();
    let mut log = MemLog::create(&mut disk, BASE);
    for step in 0..100 {
        append(&mut log, 1, &format!("entry {step}"));
    }
    write_all(&mut log, &mut disk);
    sync(&mut log, &mut disk);
    let files = disk.segments().len();
    let snapshot = EntryId {
        term: Term(1),
        index: LogIndex(180),
    };
    log.compact(snapshot);
    assert_eq!(log.base().index, LogIndex(140));
    // These appends recycle the segments that the snapshot covers.
    for step in 100..120 {
        append(&mut log, 1, &format!("entry {step}"));
    }
    write_all(&mut log, &mut disk);
    sync(&mut log, &mut disk);
    assert!(disk.segments().len() < files);
    assert!(disk.segments().iter().any(|file| file.recycled_from.0 > 0));
    let bugs = RecoveryBugs::default();
    let meta = SnapshotMeta {
        index: snapshot.index,
        term: snapshot.term,
        position: log.synced_end(),
    };
    let recovered =
        MemLog::recover(&mut disk, Some(meta), true, bugs).expect("recovery should succeed");
    assert_eq!(
        (recovered.log.base(), recovered.log.last()),
        (snapshot, log.last())
    );
    assert_eq!(recovered.extents.len(), 40);
}

#[test]
fn installed_snapshot_discards_conflicting_log() {
    let mut disk = Disk::default();
    let mut log = MemLog::create(&mut disk, BASE);
    for step in 0..50 {
        append(&mut log, 1, &format!("entry {step}"));
    }
    write_all(&mut log, &mut disk);
    sync(&mut log, &mut disk);
    // Simulate a crash after saving the snapshot but before writing the log reset.
    for (term, last) in [(1, log.last().index), (2, LogIndex(120))] {
        let snapshot = SnapshotMeta {
            index: LogIndex(120),
            term: Term(term),
            position: Position::ZERO,
        };
        let bugs = RecoveryBugs::default();
        let recovered = MemLog::recover(&mut disk, Some(snapshot), true, bugs)
            .expect("recovery should succeed");
        let base = EntryId {
            term: snapshot.term,
            index: snapshot.index,
        };
        assert_eq!(
            (recovered.log.base(), recovered.log.last().index),
            (base, last)
        );
    }
}

#[test]
fn resumes_writes_in_order_after_full_disk() {
    let mut disk = Disk::default();
    let mut log = MemLog::create(&mut disk, BASE);
    write_all(&mut log, &mut disk);
    disk.fill(0);
    for step in 0..50 {
        append(&mut log, 1, &format!("entry {step}"));
        while let Some(write) = log.take_write() {
            disk.write(write.segment_id, write.offset, &write.bytes);
            log.written(&write.summary);
        }
    }
    assert!(log.wants_spare() && log.make_spare(&mut disk) == Err(NoSpace));
    log.mark_if_needed(Epoch(0));
    assert!(
        !log.has_writes(),
        "nothing should be written while an earlier batch waits for disk space"
    );
    let from = LogIndex(log.last().index.0 - 3);
    log.truncate(from, Term(1), Epoch(1));
    append(&mut log, 2, "another");
    disk.remove_filler();
    write_all(&mut log, &mut disk);
    sync(&mut log, &mut disk);
    let bugs = RecoveryBugs::default();
    let recovered = MemLog::recover(&mut disk, None, true, bugs).expect("recovery should succeed");
    assert_eq!(recovered.log.last(), log.last());
    for index in BASE.index.0 + 1..=from.0 {
        let payload = |log: &MemLog| log.entry(LogIndex(index)).map(|e| e.payload.clone());
        assert_eq!(payload(&recovered.log), payload(&log), "{index}");
    }
}
