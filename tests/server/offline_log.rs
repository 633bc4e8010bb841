//! Writes directly to a stopped server's log, which is much faster than sending requests.

use std::fs;
use std::path::Path;

use ticketing_raftlog::{BootId, DataDir, Durability, HardState, OpenOptions, Opened, Term};

/// Opens the data directory and starts a new term.
pub fn open(data: &Path) -> Opened {
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("read");
    let options = OpenOptions {
        durability: Durability::Sync,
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
    opened
}
