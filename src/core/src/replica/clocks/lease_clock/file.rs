//! The `commit-times` file (`docs/reference/log-format.md`). It is never synced: the page cache
//! outlasts a process, and after a reboot the times mean nothing.

use std::io;
use std::path::{Path, PathBuf};

use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::{BootTime, ClusterId};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::locks::limits::COMMIT_MARKS_MAX;
use crate::locks::{CommitMark, CommitTimes};

const FILE_NAME: &str = "commit-times";
/// The file has two copies of this size, because SIGKILL can interrupt a write.
const COPY_BYTES: usize = 16 << 10;
/// The checksum, the number of marks and the write time precede the marks.
const HEADER_WORDS: usize = 4;
const _: () = assert!((HEADER_WORDS + 2 * COMMIT_MARKS_MAX) * 8 <= COPY_BYTES);

#[derive(Clone, Debug)]
pub struct CommitTimesFile {
    fs: Fs,
    path: PathBuf,
    // Invalidates the file of another cluster.
    seed: u64,
}

/// A blocking write of the file.
#[derive(Debug)]
pub(crate) struct Save {
    file: CommitTimesFile,
    copy: Vec<u8>,
}

impl CommitTimesFile {
    pub fn at(fs: &Fs, dir: &Path, cluster_id: ClusterId) -> Self {
        Self {
            fs: fs.clone(),
            path: dir.join(FILE_NAME),
            seed: xxh3_64(&cluster_id.0),
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns `None` if the file is missing or damaged, or its write time is not usable. Blocks.
    pub fn load(&self, is_usable: impl Fn(BootTime) -> bool) -> Option<CommitTimes> {
        let bytes = self.fs.read(&self.path).ok()?;
        let (written, times) = bytes
            .chunks(COPY_BYTES)
            .find_map(|copy| self.decode(copy))?;
        is_usable(written).then_some(times)
    }

    /// Writes the file at its full size, so that later writes need no free space. Blocks.
    pub fn initialize(&self, now: BootTime, times: &CommitTimes) -> io::Result<()> {
        let mut save = self.save(now, times);
        save.copy.resize(COPY_BYTES, 0);
        // The old content may describe entries that the log no longer has.
        save.run()
            .inspect_err(|_| drop(self.fs.remove_if_present(&self.path)))
    }

    pub(super) fn save(&self, now: BootTime, times: &CommitTimes) -> Save {
        let header = [0, times.marks().count() as u64, now.clock_id, now.ms];
        let marks = times
            .marks()
            .flat_map(|mark| [mark.token, mark.at_ms.cast_unsigned()]);
        let mut copy: Vec<u8> = header
            .into_iter()
            .chain(marks)
            .flat_map(u64::to_le_bytes)
            .collect();
        let checksum = xxh3_64_with_seed(&copy[8..], self.seed);
        copy[..8].copy_from_slice(&checksum.to_le_bytes());
        let file = self.clone();
        Save { file, copy }
    }

    fn decode(&self, copy: &[u8]) -> Option<(BootTime, CommitTimes)> {
        let words: Vec<u64> = copy
            .as_chunks()
            .0
            .iter()
            .copied()
            .map(u64::from_le_bytes)
            .collect();
        let (&[checksum, count, clock_id, ms], rest) = words.split_first_chunk::<HEADER_WORDS>()?;
        let marks = rest.as_chunks().0.get(..usize::try_from(count).ok()?)?;
        let end = (HEADER_WORDS + 2 * marks.len()) * 8;
        if xxh3_64_with_seed(&copy[8..end], self.seed) != checksum {
            return None;
        }
        let mut times = CommitTimes::default();
        for &[token, at_ms] in marks {
            let at_ms = at_ms.cast_signed();
            times.insert(CommitMark { token, at_ms });
        }
        Some((BootTime { clock_id, ms }, times))
    }
}

impl Save {
    pub(crate) fn run(self) -> io::Result<()> {
        let CommitTimesFile { fs, path, .. } = &self.file;
        let file = match fs.open_for_writing(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => fs.create(path),
            opened => opened,
        }?;
        file.write_at(&self.copy, 0)?;
        file.write_at(&self.copy, COPY_BYTES as u64)
    }
}

#[cfg(test)]
mod tests {
    use ticketing_raftlog::fs::MemFs;

    use super::*;

    #[test]
    fn survives_damage_to_one_copy() {
        let disk = MemFs::new();
        let file = CommitTimesFile {
            fs: disk.fs(),
            path: "/commit-times".into(),
            seed: 1,
        };
        let (now, mut times) = (BootTime { clock_id: 5, ms: 9 }, CommitTimes::default());
        times.insert(CommitMark {
            token: 7,
            at_ms: -3,
        });
        file.initialize(now, &times).unwrap();
        assert_eq!(file.load(|written| written != now), None);
        let foreign = CommitTimesFile {
            seed: 2,
            ..file.clone()
        };
        assert_eq!(foreign.load(|_| true), None);
        disk.flip_bit(file.path(), 40 * 8);
        assert_eq!(file.load(|written| written == now), Some(times));
        disk.flip_bit(file.path(), (COPY_BYTES as u64 + 15) * 8);
        assert_eq!(file.load(|_| true), None);
    }
}
