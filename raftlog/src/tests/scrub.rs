//! The size of the scrubber's reads.

use crate::limits::BLOCK_BYTES;
use crate::types::Term;
use crate::wal::batch::EntryKind;
use crate::wal::blocking;
use crate::{DataDir, OpenOptions};

const STEP_BYTES: usize = 128 << 10;
const SEGMENT_BYTES: usize = 4 << 20;

fn bytes_read_by_thread() -> usize {
    let io = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    let rchar = io.lines().find_map(|line| line.strip_prefix("rchar: "));
    rchar.unwrap().parse().unwrap()
}

#[test]
fn large_batches_are_read_once_and_one_at_a_time() {
    for entries in [35, 70, 256] {
        let dir = tempfile::tempdir().unwrap();
        let options = OpenOptions {
            segment_bytes: SEGMENT_BYTES as u32,
            ..OpenOptions::default()
        };
        let mut opened = DataDir::open_single(&dir.path().join("data"), &options).unwrap();
        let log = &mut opened.log;
        for _ in 0..768 / entries {
            let mut batch = log.begin(Vec::new());
            for _ in 0..entries {
                let pushed = batch.push(EntryKind::Command, Term(1), &[1; BLOCK_BYTES - 256]);
                assert!(pushed.is_ok());
            }
            let write = log.finish(batch).unwrap();
            blocking::append(log, write).unwrap();
        }

        let mut scrub = log.scrub(log.written_end().segment_id()).unwrap();
        let before = bytes_read_by_thread();
        let steps = std::iter::repeat_with(|| scrub.step(STEP_BYTES).unwrap());
        let steps = Vec::from_iter(steps.take_while(|&bytes| bytes > 0));
        assert_eq!(steps.iter().sum::<usize>(), SEGMENT_BYTES);
        assert!(steps.iter().all(|&bytes| bytes <= entries * BLOCK_BYTES));
        let read = bytes_read_by_thread() - before;
        assert!(read <= SEGMENT_BYTES * 11 / 10, "read {read} bytes");
    }
}
