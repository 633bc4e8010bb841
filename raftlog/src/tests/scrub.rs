//! The size of the scrubber's reads.

use super::dir::Dir;
use crate::OpenOptions;
use crate::limits::{BLOCK_BYTES, MAX_BATCH_BYTES, SEGMENT_HEADER_BYTES};
use crate::types::Term;
use crate::wal::batch::EntryKind;
use crate::wal::blocking;

#[test]
fn step_grows_only_until_the_batch_fits() {
    for blocks in [1, 3, 40, MAX_BATCH_BYTES / BLOCK_BYTES] {
        let dir = Dir::in_memory();
        let options = OpenOptions {
            segment_bytes: 4 << 20,
            ..OpenOptions::default()
        };
        let mut opened = dir.open_single(&options).unwrap();
        let log = &mut opened.log;
        let mut batch = log.begin(Vec::new());
        for _ in 0..blocks {
            let pushed = batch.push(EntryKind::Command, Term(1), &[1; BLOCK_BYTES - 256]);
            assert!(pushed.is_ok());
        }
        let write = log.finish(batch).unwrap();
        blocking::append(log, write).unwrap();

        let mut scrub = log.scrub(log.written_end().segment_id()).unwrap();
        assert_eq!(scrub.step(BLOCK_BYTES).unwrap(), SEGMENT_HEADER_BYTES);
        let steps = std::iter::repeat_with(|| scrub.step(BLOCK_BYTES).unwrap());
        let largest = steps.take_while(|&bytes| bytes > 0).max();
        assert_eq!(largest, Some(blocks.next_power_of_two() * BLOCK_BYTES));
    }
}
