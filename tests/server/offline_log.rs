//! Writes directly to a stopped server's log, which is much faster than sending requests.

use std::fs;
use std::path::Path;

use ticketing_core::fencing::Noop;
use ticketing_raftlog::{
    BootId, DataDir, Durability, EntryKind, HardState, OpenOptions, Opened, Term, blocking,
};

/// Opens the data directory and starts a new term, with the same token offset.
pub fn open(data: &Path) -> Opened {
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("read");
    let options = OpenOptions {
        durability: Durability::Sync,
        segment_bytes: 4 << 20,
        boot_id: BootId::parse(&boot_id).expect("boot id"),
        ..OpenOptions::default()
    };
    let mut opened = DataDir::open_single(data, &options).expect("open data directory");
    let hard = HardState {
        term: Term(opened.hard_state.term.0 + 1),
        voted_for: Some(opened.identity.node_id),
    };
    opened.store.write(&hard).expect("write file");
    opened.hard_state = hard;
    let noop = Noop::new(
        opened.log.next_index(),
        opened.store.state().token_offset,
        0,
    );
    blocking::ensure_spare(&mut opened.log).expect("allocate spare segment");
    let mut batch = opened.log.begin(Vec::new());
    batch
        .push(EntryKind::Noop, hard.term, &noop.encode())
        .expect("batch has capacity");
    let write = opened.log.finish(batch).expect("finish batch");
    blocking::append(&mut opened.log, write).expect("write file");
    opened
}
