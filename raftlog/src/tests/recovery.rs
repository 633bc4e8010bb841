//! Classification of torn writes and corruption, with and without a reboot.

use proptest::prelude::*;

use super::memlog::{BASE, Disk, MemLog, is_corrupt, is_torn, scan, scan_outcome};
use crate::format::BATCH_HEADER_BYTES;
use crate::limits::{BLOCK_BYTES, SEGMENT_HEADER_BYTES};
use crate::recovery::scan::Verdict;
use crate::types::{Position, SegmentId, Term};
use crate::wal::batch::{BatchSummary, Control};

/// A log with batches of one, three and two blocks. If `marked`, the last batch records that the
/// second was synced.
fn three_batches(marked: bool) -> MemLog {
    let mut log = MemLog::new();
    for (number, blocks) in [1, 3, 2].into_iter().enumerate() {
        log.append_bytes(blocks * BLOCK_BYTES);
        if marked || number == 0 {
            log.sync();
        }
    }
    log
}

/// Simulates a torn write that stored only the first `keep` bytes of `batch`.
fn tear(log: &MemLog, batch: &BatchSummary, keep: usize) -> Vec<Disk> {
    let mut disks = log.disks.clone();
    let at = batch.position.offset() as usize;
    let disk = disks
        .iter_mut()
        .find(|d| d.segment_id == batch.position.segment_id());
    match log.batches.last() == Some(batch) {
        true => disk.unwrap().undo_from(at, keep),
        false => disk.unwrap().bytes[at + keep..at + batch.bytes as usize].fill(0),
    }
    disks
}

fn flip(disks: &mut [Disk], batch: &BatchSummary, bit: usize) {
    let at = batch.position.offset() as usize + bit / 8;
    let disk = disks
        .iter_mut()
        .find(|d| d.segment_id == batch.position.segment_id());
    disk.unwrap().bytes[at] ^= 1 << (bit % 8);
}

#[test]
fn intact_log_is_clean() {
    let log = three_batches(true);
    for same_boot in [false, true] {
        let outcome = scan_outcome(&log.disks, same_boot);
        assert_eq!(outcome.verdict, Verdict::Clean);
        assert_eq!((outcome.batches, outcome.entries), (4, 3));
        assert_eq!(outcome.end, log.planner.written_end());
    }
    assert_eq!(scan(&log.disks).mark(), log.batches[2].end());
}

#[test]
fn partial_last_batch_is_torn_tail() {
    let log = three_batches(true);
    let last = log.batches[3];
    for keep in 0..last.bytes as usize {
        let disks = tear(&log, &last, keep);
        for same_boot in [false, true] {
            let outcome = scan_outcome(&disks, same_boot);
            assert_eq!(
                (outcome.batches, outcome.end),
                (3, last.position),
                "torn at byte {keep}"
            );
            match keep {
                // A batch and an end marker both begin with "TCK".
                0..=3 => assert_eq!(outcome.verdict, Verdict::Clean),
                _ => assert!(
                    is_torn(outcome.verdict),
                    "torn at byte {keep}: {:?}",
                    outcome.verdict
                ),
            }
        }
    }
}

#[test]
fn classifies_torn_middle_batch() {
    for marked in [false, true] {
        let log = three_batches(marked);
        let middle = log.batches[2];
        for keep in 0..middle.bytes as usize {
            let disks = tear(&log, &middle, keep);
            // Only a power loss can tear a batch that is followed by an intact one. If the machine
            // has not rebooted, the damage must be reported as corruption.
            assert!(
                is_corrupt(scan_outcome(&disks, true).verdict),
                "torn at byte {keep}"
            );
            // After a reboot, a torn batch is corruption only if the log records that it was
            // synced.
            let outcome = scan_outcome(&disks, false);
            assert_eq!((outcome.batches, outcome.end), (2, middle.position));
            assert_eq!(
                is_corrupt(outcome.verdict),
                marked,
                "torn at byte {keep}: {:?}",
                outcome.verdict
            );
            assert_eq!(is_torn(outcome.verdict), !marked);
        }
    }
}

#[test]
fn classifies_bit_flip_in_last_batch() {
    let log = three_batches(true);
    let last = log.batches[3];
    let bits = last.bytes as usize * 8;
    for bit in (0..BATCH_HEADER_BYTES * 8)
        .chain((0..bits).step_by(61))
        .chain(bits - 64..bits)
    {
        let mut disks = log.disks.clone();
        flip(&mut disks, &last, bit);
        let outcome = scan_outcome(&disks, true);
        assert!(
            is_corrupt(outcome.verdict),
            "bit {bit}: {:?}",
            outcome.verdict
        );
        assert_eq!(outcome.batches, 3);
        // No later batch records this batch as synced, so after a power loss recovery treats the
        // damage as an interrupted write.
        assert!(is_torn(scan_outcome(&disks, false).verdict), "bit {bit}");
    }
}

#[test]
fn bit_flip_in_synced_data_is_corruption() {
    let log = three_batches(true);
    for batch in &log.batches[..3] {
        let bits = batch.bytes as usize * 8;
        for bit in (0..BATCH_HEADER_BYTES * 8).chain((0..bits).step_by(1009)) {
            let mut disks = log.disks.clone();
            flip(&mut disks, batch, bit);
            for same_boot in [false, true] {
                let Verdict::Corrupt { at, .. } = scan_outcome(&disks, same_boot).verdict else {
                    panic!(
                        "flipped bit {bit} in the batch at {:?} was not detected",
                        batch.position
                    );
                };
                assert!(
                    at >= batch.position && at < batch.end(),
                    "{at:?} for {batch:?}"
                );
            }
        }
    }
}

#[test]
fn sync_mark_exposes_corruption() {
    let mut log = MemLog::new();
    let content = log.append_bytes(2 * BLOCK_BYTES);
    log.sync();
    let without_mark = tear(&log, &content, BLOCK_BYTES);
    assert!(is_torn(scan_outcome(&without_mark, false).verdict));
    assert!(log.planner.needs_mark());
    log.mark(false);
    log.sync();
    assert!(
        !log.planner.needs_mark(),
        "the batch that records the synced position must not itself need such a record"
    );
    let with_mark = tear(&log, &content, BLOCK_BYTES);
    assert!(is_corrupt(scan_outcome(&with_mark, false).verdict));
}

#[test]
fn append_clears_clean_stop() {
    let mut log = MemLog::new();
    log.append(&[b"a"]);
    log.sync();
    log.mark(true);
    assert!(scan(&log.disks).ends_in_clean_stop());
    log.append(&[b"b"]);
    assert!(!scan(&log.disks).ends_in_clean_stop());
}

#[test]
fn ignores_stale_data_in_recycled_segment() {
    // Fill the file with valid batches under an earlier segment id.
    let mut earlier = MemLog::with_segment_id(3);
    while earlier.disks.len() == 1 {
        earlier.append_bytes(BLOCK_BYTES);
        earlier.sync();
    }
    let mut log = MemLog::with_segment_id(9);
    let kept = [
        log.append_bytes(BLOCK_BYTES),
        log.append_bytes(2 * BLOCK_BYTES),
    ];
    log.sync();
    let last = log.append_bytes(2 * BLOCK_BYTES);
    let written = last.end().offset() as usize + BLOCK_BYTES;
    let stale = &earlier.disks[0].bytes;
    let disk = &mut log.disks[0];
    disk.recycled_from = SegmentId(3);
    disk.bytes[written..].copy_from_slice(&stale[written..]);
    for same_boot in [false, true] {
        let outcome = scan_outcome(&log.disks, same_boot);
        assert_eq!((outcome.verdict, outcome.batches), (Verdict::Clean, 4));
        assert_eq!(outcome.end, last.end());
    }
    let at = last.position.offset() as usize;
    for keep in 0..last.bytes as usize {
        let mut disks = log.disks.clone();
        disks[0].bytes[at + keep..written].copy_from_slice(&stale[at + keep..written]);
        if disks[0].bytes[at..].starts_with(&log.bytes_of(&last)) {
            // Skip this case: the file's old bytes happen to equal the missing part of the write.
            continue;
        }
        for same_boot in [false, true] {
            let outcome = scan_outcome(&disks, same_boot);
            assert_eq!(outcome.end, kept[1].end(), "torn at byte {keep}");
            assert!(
                is_torn(outcome.verdict),
                "torn at byte {keep}: {:?}",
                outcome.verdict
            );
        }
    }
}

#[test]
fn detects_stray_bytes_in_fresh_segment() {
    let log = three_batches(true);
    let end = log.planner.written_end().offset() as usize;
    for (at, same_boot_is_corrupt) in [
        (end, false),
        (end + BLOCK_BYTES - 1, false),
        (end + BLOCK_BYTES, true),
    ] {
        let mut disks = log.disks.clone();
        disks[0].bytes[at] = 1;
        assert!(is_torn(scan_outcome(&disks, false).verdict));
        assert_eq!(
            is_corrupt(scan_outcome(&disks, true).verdict),
            same_boot_is_corrupt,
            "at {at}"
        );
    }
}

/// A log over three segments, with everything but its last batch synced.
fn rolled() -> MemLog {
    let mut log = MemLog::new();
    while log.disks.len() < 3 {
        log.sync();
        log.append_bytes(3 * BLOCK_BYTES);
    }
    log
}

#[test]
fn scans_across_segments() {
    let log = rolled();
    let scan = scan(&log.disks);
    assert_eq!(scan.verdict(true), Verdict::Clean);
    assert_eq!(scan.kept().len(), 3);
    assert_eq!(scan.batches() as usize, log.batches.len());
    let mut with_spare = log.disks.clone();
    with_spare.push(Disk::new(SegmentId(4)));
    assert_eq!(scan_outcome(&with_spare, true).verdict, Verdict::Clean);
}

#[test]
fn torn_first_batch_of_segment() {
    let log = rolled();
    let last = log.batches.last().unwrap();
    assert_eq!(last.position.offset() as usize, SEGMENT_HEADER_BYTES);
    for keep in (4..last.bytes as usize).step_by(97) {
        let disks = tear(&log, last, keep);
        for same_boot in [false, true] {
            let outcome = scan_outcome(&disks, same_boot);
            assert!(
                is_torn(outcome.verdict),
                "torn at byte {keep}: {:?}",
                outcome.verdict
            );
            assert_eq!(outcome.end.segment_id(), SegmentId(2));
        }
    }
}

#[test]
fn erased_batches_never_look_like_the_end_of_the_log() {
    let mut log = MemLog::new();
    // Batches of one block leave no other trace, and end at every offset of a segment.
    while log.disks.len() < 3 {
        let last = log.append_bytes(BLOCK_BYTES);
        let (at, end) = (last.position.offset() as usize, log.disks[0].bytes.len());
        for range in [at..at + BLOCK_BYTES, at..end, SEGMENT_HEADER_BYTES..end] {
            for (byte, recycled_from) in [(0, 0), (0, 9), (0xa5, 0), (0xa5, 9)] {
                let mut disks = log.disks.clone();
                let disk = disks.last_mut().unwrap();
                disk.recycled_from = SegmentId(recycled_from);
                disk.bytes[range.clone()].fill(byte);
                assert_ne!(
                    scan(&disks).verdict(false),
                    Verdict::Clean,
                    "{range:?} of {last:?}"
                );
                assert!(scan(&disks).may_have_lost_write(false));
            }
        }
    }
}

#[test]
fn missing_last_segment_shows_in_the_next_id() {
    let mut disks = rolled().disks;
    disks[2] = Disk::new(SegmentId(4));
    assert!(is_torn(scan(&disks).verdict(false)));
    assert!(scan(&disks).may_have_lost_write(false));
}

#[test]
fn a_damaged_last_batch_may_have_been_acknowledged() {
    // The second log's last batch begins a segment, so the end marker before it stays.
    for log in [three_batches(true), rolled()] {
        let last = log.batches.last().unwrap();
        let bits = last.bytes as usize * 8;
        for bit in (0..BATCH_HEADER_BYTES * 8).chain((0..bits).rev().step_by(997)) {
            let mut disks = log.disks.clone();
            flip(&mut disks, last, bit);
            assert!(scan(&disks).may_have_lost_write(false), "bit {bit}");
        }
    }
}

#[test]
fn a_remaining_end_marker_proves_that_no_write_was_lost() {
    let log = three_batches(true);
    let last = log.batches.last().unwrap();
    let marker = last.bytes as usize * 8;
    // Bits of the marker's fields, of its padding, and of the block after it.
    for bit in (0..200).chain([9_000, BLOCK_BYTES * 8]) {
        let mut disks = log.disks.clone();
        flip(&mut disks, last, marker + bit);
        assert!(is_torn(scan(&disks).verdict(false)), "bit {bit}");
        assert!(!scan(&disks).may_have_lost_write(false), "bit {bit}");
    }
}

#[test]
fn missing_segment_is_corruption() {
    for missing in [0, 1] {
        let mut disks = rolled().disks;
        disks.remove(missing);
        for same_boot in [false, true] {
            assert!(
                is_corrupt(scan_outcome(&disks, same_boot).verdict),
                "missing segment {missing}"
            );
        }
    }
    for same_boot in [false, true] {
        assert!(is_corrupt(scan_outcome(&[], same_boot).verdict));
    }
}

#[test]
fn detects_corruption_in_earlier_segment() {
    let log = rolled();
    let batch = log.batches[2];
    assert_eq!(batch.position.segment_id(), SegmentId(1));
    let mut disks = log.disks.clone();
    flip(&mut disks, &batch, 8 * 100);
    let Verdict::Corrupt { at, .. } = scan_outcome(&disks, false).verdict else {
        panic!("the corruption was not detected");
    };
    assert_eq!(at, batch.position);
}

#[test]
fn invalid_content_is_always_corruption() {
    let mut log = MemLog::new();
    log.append(&[b"a"]);
    // A Gap record that moves the index backward, which a correct writer never produces.
    let wrong = Control::Gap {
        next: BASE,
        last_term: Term(1),
    };
    let batch = log.planner.begin(Vec::new(), Some(wrong));
    let at = log.write(batch, false).position;
    for same_boot in [false, true] {
        let Verdict::Corrupt { at: reported, .. } = scan_outcome(&log.disks, same_boot).verdict
        else {
            panic!("the corruption was not detected");
        };
        assert_eq!(reported, at);
    }
}

#[test]
fn log_must_begin_with_reset() {
    let mut disks = three_batches(true).disks;
    // Zero the first batch and leave the rest intact.
    let block = SEGMENT_HEADER_BYTES..SEGMENT_HEADER_BYTES + BLOCK_BYTES;
    disks[0].bytes[block].fill(0);
    for same_boot in [false, true] {
        assert!(is_corrupt(scan_outcome(&disks, same_boot).verdict));
    }
}

#[test]
fn two_torn_batches_are_corruption() {
    let mut log = three_batches(true);
    let size = 2 * BLOCK_BYTES;
    let batches = [log.batches[3], log.append_bytes(size)];
    let mut disks = log.disks.clone();
    for batch in batches {
        let end = batch.end().offset() as usize;
        disks[0].bytes[end - BLOCK_BYTES..end].fill(0);
    }
    assert!(is_corrupt(scan_outcome(&disks, true).verdict));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn random_damage_recovers_a_prefix(
        sizes in prop::collection::vec((1..4_usize, any::<bool>()), 1..30),
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>(), 1..5000_usize), 0..4),
        same_boot in any::<bool>(),
    ) {
        let mut log = MemLog::new();
        for (blocks, synced) in sizes {
            log.append_bytes(blocks * BLOCK_BYTES);
            if synced {
                log.sync();
            }
        }
        let mut disks = log.disks.clone();
        for (pos, byte, length) in damage {
            let disk = &mut disks[pos.index(log.disks.len())];
            let capacity = disk.bytes.len() - SEGMENT_HEADER_BYTES;
            let from = SEGMENT_HEADER_BYTES + pos.index(capacity);
            let to = (from + length).min(disk.bytes.len());
            disk.bytes[from..to].fill(byte);
        }
        let scan = scan(&disks);
        let batches = scan.batches() as usize;
        prop_assert!(batches <= log.batches.len());
        let end = log.batches[..batches].last().map_or(Position::ZERO, BatchSummary::end);
        prop_assert_eq!(scan.end(), end);
        match scan.verdict(same_boot) {
            // The log can still be clean: the damage may have left the bytes unchanged.
            Verdict::Clean => prop_assert_eq!(batches, log.batches.len()),
            Verdict::TornTail { at, .. } => prop_assert!(at >= end && scan.mark() <= end),
            Verdict::Corrupt { at, .. } => prop_assert!(at >= end),
        }
    }
}
