//! Checks that a node's memory, file descriptors and disk use stay flat over a long run.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use ticketing_core::limits::SEGMENT_BYTES;
use ticketing_harness::Result;
use ticketing_harness::usage::{anonymous_kib, descriptors};

/// A shorter run is not judged, because its log and caches may still be growing to their limits.
const JUDGED_FROM: Duration = Duration::from_secs(30 * 60);

/// Each resource, and how far its peak may rise from the second to the last third of a run.
const RESOURCES: [(&str, u64); 3] = [
    ("memory KiB", 4 << 10),
    ("descriptors", 8),
    ("disk KiB", 2 * (SEGMENT_BYTES as u64 >> 10)),
];

/// Samples of [`RESOURCES`] from one process.
#[derive(Default)]
pub struct Usage(Vec<[u64; 3]>);

impl Usage {
    pub fn sample(&mut self, pid: u32, data_dir: &Path) {
        let files = descriptors(pid).len() as u64;
        self.0.push([anonymous_kib(pid), files, disk_kib(data_dir)]);
    }

    /// Prints the peaks of each third of the run, and fails if the last one has grown.
    pub fn check(&self, length: Duration) -> Result {
        let mut grown = Vec::new();
        for (index, (name, slack)) in RESOURCES.into_iter().enumerate() {
            let peaks = [0, 1, 2].map(|third| {
                let samples = &self.0[third * self.0.len() / 3..(third + 1) * self.0.len() / 3];
                samples.iter().map(|it| it[index]).max().unwrap_or(0)
            });
            println!("{name}, peak in each third of the run: {peaks:?}");
            if length >= JUDGED_FROM && peaks[2] > peaks[1] + slack {
                grown.push(name);
            }
        }
        match grown.is_empty() {
            true => Ok(()),
            false => Err(format!("still growing: {}", grown.join(", "))),
        }
    }
}

/// Skips the files that disappear meanwhile.
fn disk_kib(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_kib(&entry.path()),
        metadata => metadata.map_or(0, |it| it.blocks() / 2),
    };
    entries.map(size).sum()
}

#[test]
fn detects_growth_but_not_warm_up() {
    let usage = |files: [u64; 3]| Usage(files.map(|files| [0, files, 0]).to_vec());
    assert_eq!(usage([10, 50, 50]).check(JUDGED_FROM), Ok(()));
    assert!(usage([10, 30, 50]).check(JUDGED_FROM).is_err());
}
