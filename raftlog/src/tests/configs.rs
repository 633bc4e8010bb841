//! Recovery of configuration entries from intact and corrupt logs.

use super::memlog::{BASE, Disk, MemLog, config, is_corrupt, is_torn, scan};
use crate::format::{BATCH_HEADER_BYTES, batch_crc, crc_seed, run_bytes};
use crate::limits::BLOCK_BYTES;
use crate::raft::ConfigEntry;
use crate::recovery::scan::{Scan, Verdict};
use crate::snapshot::SnapshotMeta;
use crate::types::{LogIndex, Position, SegmentId, Term};
use crate::wal::batch::{BatchSummary, Control};

fn at(index: LogIndex, n: u8) -> ConfigEntry {
    let config = config(n);
    ConfigEntry { index, config }
}

/// The log indexes of a test batch's membership entries. Skips the leading command entry.
fn config_indexes(batch: &BatchSummary) -> impl Iterator<Item = LogIndex> + use<> {
    let first = batch.first_index;
    (1..u64::from(batch.entries)).map(move |n| first.plus(n))
}

/// A log with six configurations in four batches, and the expected entries.
fn log_with_configs() -> (MemLog, Vec<ConfigEntry>) {
    let (mut log, mut n, mut expected) = (MemLog::new(), 0, Vec::new());
    for count in [1, 2, 1, 2] {
        let configs: Vec<_> = (n..n + count).map(config).collect();
        let batch = log.append_configs(&configs);
        expected.extend(
            config_indexes(&batch)
                .zip(n..)
                .map(|(index, n)| at(index, n)),
        );
        n += count;
        log.append(&[b"a command", b""]);
        log.sync();
    }
    (log, expected)
}

/// The configurations within the scanned log's valid prefix.
fn within(all: &[ConfigEntry], scan: &Scan) -> Vec<ConfigEntry> {
    let next = scan.index().next_index();
    let kept = all.iter().filter(|entry| entry.index < next);
    kept.copied().collect()
}

#[test]
fn recovers_configs_with_indexes() {
    let (log, expected) = log_with_configs();
    let scan = scan(&log.disks);
    assert_eq!(scan.verdict(true), Verdict::Clean);
    assert_eq!(scan.configs(), expected);
    assert_eq!(expected.len(), 6);
}

#[test]
fn truncate_and_reset_drop_configs() {
    let (mut log, mut expected) = log_with_configs();
    // Truncate in the middle of the second batch, between its two membership entries.
    let from = expected[2].index;
    log.control(Control::Truncate {
        from,
        previous_term: Term(1),
    });
    expected.truncate(2);
    assert_eq!(scan(&log.disks).configs(), expected);
    let batch = log.append_configs(&[config(9)]);
    expected.push(at(batch.first_index.next(), 9));
    assert_eq!(scan(&log.disks).configs(), expected);
    log.control(Control::Reset {
        index: BASE.plus(500),
        term: Term(1),
    });
    assert_eq!(scan(&log.disks).configs(), []);
    let batch = log.append_configs(&[config(3)]);
    assert_eq!(
        scan(&log.disks).configs(),
        [at(batch.first_index.next(), 3)]
    );
}

#[test]
fn recovers_configs_with_snapshot() {
    let (log, expected) = log_with_configs();
    let covered = log.batches[3];
    let meta = SnapshotMeta {
        index: covered.next_index().previous(),
        term: Term(1),
        position: covered.end(),
    };
    let mut scan = Scan::after_snapshot(super::memlog::CLUSTER, meta);
    for disk in &log.disks {
        let segment = crate::SegmentBytes {
            segment_id: disk.segment_id,
            recycled_from: disk.recycled_from,
            salt: super::memlog::SALT,
            bytes: &disk.bytes,
        };
        scan.segment(&segment, |_| {});
    }
    assert_eq!(scan.configs(), expected);
}

fn batch_bytes<'a>(disks: &'a mut [Disk], batch: &BatchSummary) -> &'a mut [u8] {
    let at = batch.position.offset() as usize;
    let disk = disks
        .iter_mut()
        .find(|disk| disk.segment_id == batch.position.segment_id());
    &mut disk.unwrap().bytes[at..at + batch.bytes as usize]
}

#[test]
fn torn_write_keeps_earlier_configs() {
    let (log, expected) = log_with_configs();
    let mut last = log.batches.clone();
    for _ in 0..3 {
        let Some(batch) = last.pop() else {
            panic!("the log has too few batches");
        };
        for keep in 0..batch.bytes as usize {
            let mut disks = log.disks.clone();
            disks[0].undo_from(batch.position.offset() as usize, keep);
            let scan = scan(&disks);
            assert_eq!(
                scan.configs(),
                within(&expected, &scan),
                "torn at byte {keep}"
            );
            assert_eq!(scan.end(), batch.position);
            for same_boot in [false, true] {
                let verdict = scan.verdict(same_boot);
                match keep {
                    // A batch and an end marker both begin with "TCK".
                    0..=3 => assert_eq!(verdict, Verdict::Clean),
                    _ => assert!(is_torn(verdict), "torn at byte {keep}: {verdict:?}"),
                }
            }
        }
    }
    assert_eq!(last.len(), 6);
}

#[test]
#[ignore = "slow: make slow-tests"]
fn bit_flip_never_alters_config() {
    let (log, expected) = log_with_configs();
    for (from_end, batch) in log.batches.iter().rev().take(3).enumerate() {
        for bit in 0..batch.bytes as usize * 8 {
            // Flip every bit of the records, but only a sample of the padding.
            if bit / 8 > 700 && bit % 61 != 0 && bit / 8 < BLOCK_BYTES - 8 {
                continue;
            }
            let mut disks = log.disks.clone();
            batch_bytes(&mut disks, batch)[bit / 8] ^= 1 << (bit % 8);
            let scan = scan(&disks);
            assert_eq!(scan.configs(), within(&expected, &scan), "bit {bit}");
            assert_eq!(scan.end(), batch.position, "bit {bit}");
            assert!(is_corrupt(scan.verdict(true)), "bit {bit}");
            // After a power loss, damage to the last two batches counts as a torn write, because no
            // later batch records that they were synced.
            let after_power_loss = scan.verdict(false);
            assert_eq!(
                is_corrupt(after_power_loss),
                from_end > 1,
                "{after_power_loss:?}"
            );
        }
    }
}

#[test]
fn invalid_config_is_corruption() {
    // The offset of the configuration payload in the batch.
    let record = BATCH_HEADER_BYTES + run_bytes(b"before".len()) + run_bytes(0);
    type Forgery = (&'static str, fn(&mut [u8]));
    let forgeries: [Forgery; 7] = [
        ("no voters", |members| members[0] = 0),
        ("two voters", |members| members[0] = 2),
        ("learner count too high", |members| members[1] = 9),
        ("no such slot", |members| members[2] = 3),
        ("incoming voter without a slot", |members| members[2] = 255),
        ("nonzero reserved byte", |members| members[3] = 1),
        ("duplicate member", |members| members.copy_within(4..20, 20)),
    ];
    for (case, forge) in forgeries {
        let mut log = MemLog::new();
        log.append_configs(&[config(0)]);
        let batch = log.append_configs(&[config(1)]);
        log.sync();
        let next = log.append_configs(&[config(2)]);
        let bytes = batch_bytes(&mut log.disks, &batch);
        forge(&mut bytes[record..]);
        let crc = batch_crc(crc_seed(super::memlog::CLUSTER, SegmentId(1)), bytes);
        bytes[8..12].copy_from_slice(&crc.to_le_bytes());
        let scan = scan(&log.disks);
        assert_eq!(
            scan.configs().len(),
            1,
            "{case}: only the earlier configuration should remain"
        );
        assert!(scan.end() == batch.position && scan.end() < next.position);
        for same_boot in [false, true] {
            let Verdict::Corrupt { at, reason } = scan.verdict(same_boot) else {
                panic!("not rejected: {case}");
            };
            assert_eq!(at, Position::new(SegmentId(1), batch.position.offset()));
            assert!(reason.contains("configuration"), "{case}: {reason}");
        }
    }
}
