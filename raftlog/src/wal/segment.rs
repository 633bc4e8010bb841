//! A segment file and its memory mapping.
//!
//! Appends are positioned writes, which bypass the page cache under sync durability
//! (`docs/adr/0011-direct-writes.md`). Reads use a shared read-only mapping
//! (`docs/adr/0001-positioned-writes.md`). A read can block on a page fault, and a disk error then
//! raises SIGBUS, which the process must treat as fatal.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crate::datadir::make_dir;
use crate::error::OpenError;
use crate::format::{SEGMENT, SegmentHeader, crc_seed, end_marker, open_block, seal_block};
use crate::fs::{File, FileId, Fs, Lock, Mapping};
use crate::limits::{BLOCK_BYTES, MAX_SEGMENT_BYTES, MIN_SEGMENT_BYTES, SEGMENT_HEADER_BYTES};
use crate::types::{ClusterId, LogIndex, Position, SegmentId};
use crate::wal::parse::{BatchRef, Block, claimed_bytes, inspect};

/// Polling interval while waiting for a previous process's in-flight writes.
const AWAIT_WRITES_INTERVAL: Duration = Duration::from_millis(5);

/// Parameters for [`Segment::create`].
#[derive(Debug, Clone)]
pub struct SegmentSpec {
    pub fs: Fs,
    /// The log directory.
    pub dir: PathBuf,
    pub cluster_id: ClusterId,
    /// The segment id, which also names the file.
    pub segment_id: SegmentId,
    pub segment_bytes: u32,
    /// See [`SegmentHeader::salt`].
    pub salt: u32,
    /// Compacted segments to delete first, oldest first.
    pub surplus: Vec<SegmentId>,
    /// A compacted segment of the same size whose file is reused. `None` creates a new file.
    pub reuse: Option<SegmentId>,
    /// Set once appends are waiting for this segment.
    pub is_awaited: Arc<AtomicBool>,
}

/// A preallocated file that holds batches, mapped for reading.
#[derive(Debug)]
pub struct Segment {
    segment_id: SegmentId,
    recycled_from: SegmentId,
    segment_bytes: u32,
    path: PathBuf,
    file: File,
    file_id: FileId,
    map: Mapping,
    // Bytes below this offset are immutable until the segment is recycled.
    written: AtomicU32,
    first_index: OnceLock<LogIndex>,
    crc_seed: u32,
    pub(crate) salt: u32,
}

/// Describes a segment file without keeping it open.
#[derive(Debug, Clone, Copy)]
pub(super) struct SegmentLayout {
    pub segment_id: SegmentId,
    pub segment_bytes: u32,
    pub written_bytes: u32,
    pub is_zero_filled: bool,
    pub salt: u32,
}

// `Segment` must be `Send + Sync`, because other threads read records from it.
const fn is_send_and_sync<T: Send + Sync>() {}
const _: () = is_send_and_sync::<Segment>();

impl SegmentSpec {
    /// Deletes the surplus segments, ignoring missing files. Blocks.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn remove_surplus(&self) -> io::Result<()> {
        // The directory may have been deleted along with them.
        make_dir(&self.fs, &self.dir)?;
        remove_oldest_first(&self.fs, &self.dir, &self.surplus)
    }

    /// The header block and the end marker of a segment without batches.
    fn empty_prefix(&self) -> Vec<u8> {
        let first = Position::new(self.segment_id, SEGMENT_HEADER_BYTES as u32);
        [
            &seal_block(&header_of(self))[..],
            &end_marker(first, self.salt),
        ]
        .concat()
    }
}

/// A new segment is zero-filled and synced in steps of this size, so that concurrent log appends
/// never wait long for the disk.
const FILL_BYTES: usize = 128 << 10;

impl Segment {
    /// Durably creates a segment by zero-filling a new file or reusing a compacted one. Blocks.
    ///
    /// On failure, both the partial file and the reused file are deleted.
    ///
    /// # Errors
    /// Any I/O error. A full disk is [`io::ErrorKind::StorageFull`].
    pub fn create(spec: &SegmentSpec) -> io::Result<Self> {
        let fs = &spec.fs;
        let temp_path = spec.dir.join(format!("{:08x}.new", spec.segment_id.0));
        let path = spec.dir.join(file_name(spec.segment_id));
        spec.remove_surplus()?;
        let file = match spec.reuse {
            Some(old) if fs.exists(&spec.dir.join(file_name(old)))? => {
                Self::reuse_file(spec, old, &temp_path)
            }
            _ => Self::fill(spec, &temp_path),
        };
        let result = file.and_then(|file| {
            fs.rename(&temp_path, &path)?;
            fs.sync_dir(&spec.dir)?;
            let header = header_of(spec);
            Self::map(file, path, &header, SEGMENT_HEADER_BYTES as u32)
        });
        if result.is_err() {
            // Ignore a failed cleanup: startup removes leftover files.
            let _ = fs.remove_if_present(&temp_path);
            if let Some(old) = spec.reuse {
                let _ = fs.remove_if_present(&spec.dir.join(file_name(old)));
            }
        }
        result
    }

    #[must_use]
    pub fn segment_id(&self) -> SegmentId {
        self.segment_id
    }

    #[must_use]
    pub fn segment_bytes(&self) -> u32 {
        self.segment_bytes
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes through the page cache.
    ///
    /// # Panics
    /// If `offset` is below [`Self::written_bytes`].
    pub fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let is_unwritten = offset >= self.written_bytes().into();
        assert!(is_unwritten, "the bytes at offset {offset} may be borrowed");
        self.file.write_at(bytes, offset)
    }

    /// The file, for syncs and direct I/O.
    #[must_use]
    pub fn file(&self) -> &File {
        &self.file
    }

    /// The offset below which batches can be read.
    #[must_use]
    pub fn written_bytes(&self) -> u32 {
        self.written.load(Ordering::Acquire)
    }

    /// Reads the batch at a file offset in place.
    ///
    /// # Panics
    /// If no written batch starts there.
    #[must_use]
    pub fn batch(&self, offset: u32) -> BatchRef<'_> {
        let written = self.readable();
        assert!(
            (offset as usize) < written.len(),
            "batch offset {offset} is past the {} written bytes",
            written.len()
        );
        let batch = BatchRef::trusted(&written[offset as usize..]);
        match batch.filter(|b| b.position() == Position::new(self.segment_id, offset)) {
            Some(batch) => batch,
            None => panic!("no batch at offset {offset} of {}", self.path.display()),
        }
    }

    /// Starts reading the written batches from the one at `first_offset` through the one at
    /// `last_offset`. Blocks until the last one's header has been read.
    pub fn prefetch(&self, first_offset: u32, last_offset: u32) {
        let (written, last) = (self.readable(), last_offset as usize);
        self.map.prefetch(first_offset as usize..last + BLOCK_BYTES);
        let end = written.len().min(last + claimed_bytes(&written[last..]));
        self.map.prefetch(last + BLOCK_BYTES..end);
    }

    /// Opens an existing segment. No batches are readable until [`Self::set_written`] is called.
    pub(crate) fn open(
        fs: &Fs,
        dir: &Path,
        cluster_id: ClusterId,
        segment_id: SegmentId,
    ) -> Result<Self, OpenError> {
        let path = dir.join(file_name(segment_id));
        let file = fs
            .open_for_writing(&path)
            .map_err(|e| OpenError::io(&path, "open the segment", e))?;
        let header = read_header(&file, &path, cluster_id, segment_id)?;
        let error_path = path.clone();
        Self::map(file, path, &header, SEGMENT_HEADER_BYTES as u32)
            .map_err(|e| OpenError::io(&error_path, "map the segment", e))
    }

    /// The entire file. The caller must hold the directory lock and not write concurrently.
    pub(crate) fn all_bytes(&self) -> &[u8] {
        self.map.prefix(self.segment_bytes as usize)
    }

    /// The id of the old segment whose file was reused for this one, or 0 if the file is new.
    pub(crate) fn recycled_from(&self) -> SegmentId {
        self.recycled_from
    }

    /// Records that the first `bytes` bytes of the file are written, so readers may access them.
    pub(crate) fn set_written(&self, bytes: u32) {
        assert!(bytes <= self.segment_bytes);
        assert!(
            bytes >= self.written.load(Ordering::Relaxed),
            "the written offset must not decrease"
        );
        self.written.store(bytes, Ordering::Release);
    }

    /// The index at which the first batch starts; `None` until that batch is written.
    pub(super) fn first_index(&self) -> Option<LogIndex> {
        self.first_index.get().copied()
    }

    /// Has no effect after the first call.
    pub(super) fn set_first_index(&self, index: LogIndex) {
        self.first_index.get_or_init(|| index);
    }

    pub(super) fn has_intact_batch(&self, offset: u32) -> bool {
        let (bytes, position) = (
            &self.readable()[offset as usize..],
            Position::new(self.segment_id, offset),
        );
        matches!(
            inspect(bytes, position, self.crc_seed, self.salt),
            Block::Batch(_)
        )
    }

    pub(super) fn file_id(&self) -> FileId {
        self.file_id
    }

    pub(super) fn layout(&self) -> SegmentLayout {
        SegmentLayout {
            segment_id: self.segment_id,
            segment_bytes: self.segment_bytes,
            written_bytes: self.written_bytes(),
            is_zero_filled: self.recycled_from == SegmentId(0),
            salt: self.salt,
        }
    }

    fn readable(&self) -> &[u8] {
        self.map.prefix(self.written_bytes() as usize)
    }

    fn fill(spec: &SegmentSpec, path: &Path) -> io::Result<File> {
        let size = u64::from(spec.segment_bytes);
        let file = spec.fs.create(path)?;
        let zeroes = vec![0; FILL_BYTES.min(spec.segment_bytes as usize)];
        let mut at = 0;
        while at < size {
            let chunk = zeroes.len().min((size - at) as usize);
            file.write_at(&zeroes[..chunk], at)?;
            // Sync in small steps; one large flush would stall the log's own syncs. But on a slow
            // disk, a log that has run out of space would wait minutes for so many steps.
            if !spec.is_awaited.load(Ordering::Relaxed) {
                file.sync_data()?;
            }
            at += chunk as u64;
        }
        file.write_at(&spec.empty_prefix(), 0)?;
        file.sync()?;
        Ok(file)
    }

    /// Reuses an old segment's file by rewriting only its start. Stale batches are invalid under
    /// the new segment id.
    fn reuse_file(spec: &SegmentSpec, old: SegmentId, temp_path: &Path) -> io::Result<File> {
        let fs = &spec.fs;
        fs.rename(&spec.dir.join(file_name(old)), temp_path)?;
        // Sync the rename before rewriting the header. Otherwise a crash could leave a header that
        // does not match the file name, which recovery treats as corruption.
        fs.sync_dir(&spec.dir)?;
        let file = fs.open_for_writing(temp_path)?;
        file.write_at(&spec.empty_prefix(), 0)?;
        file.sync()?;
        Ok(file)
    }

    fn map(file: File, path: PathBuf, header: &SegmentHeader, written: u32) -> io::Result<Self> {
        let map = file.map()?;
        if file.size()? != u64::from(header.segment_bytes) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the file's size has changed",
            ));
        }
        // An io_uring write can outlive this process, and keeps this file lock held until it
        // completes. A restarted server waits for the lock (`await_writes`) before reading the log.
        file.try_lock(Lock::Shared)?;
        Ok(Self {
            segment_id: SegmentId(header.segment_id),
            recycled_from: SegmentId(header.recycled_from),
            segment_bytes: header.segment_bytes,
            path,
            file_id: file.id()?,
            file,
            map,
            written: AtomicU32::new(written),
            first_index: OnceLock::new(),
            crc_seed: crc_seed(ClusterId(header.cluster_id), SegmentId(header.segment_id)),
            salt: header.salt,
        })
    }
}

/// Waits for a previous process's in-flight writes. An io_uring write can outlive its process and
/// would otherwise land after recovery has read the log. The caller must hold the directory lock.
pub(crate) fn await_writes(fs: &Fs, log_dir: &Path, timeout: Duration) -> Result<(), OpenError> {
    let started = Instant::now();
    let ids = match list(fs, log_dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        ids => ids.map_err(|e| OpenError::io(log_dir, "list the segments", e))?,
    };
    for segment_id in ids {
        let path = log_dir.join(file_name(segment_id));
        let failed = |e| OpenError::io(&path, "lock the segment", e);
        let file = fs.open(&path).map_err(failed)?;
        loop {
            match file.try_lock(Lock::Exclusive) {
                Ok(()) => break,
                Err(error)
                    if error.kind() == io::ErrorKind::WouldBlock && started.elapsed() < timeout =>
                {
                    std::thread::sleep(AWAIT_WRITES_INTERVAL);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Err(OpenError::WriteInFlight { file: path });
                }
                Err(error) => return Err(failed(error)),
            }
        }
    }
    Ok(())
}

/// Deletes segments in order, syncing after each, so a power loss cannot leave a hole in the log.
pub(crate) fn remove_oldest_first(fs: &Fs, dir: &Path, ids: &[SegmentId]) -> io::Result<()> {
    for segment_id in ids {
        fs.discard(&dir.join(file_name(*segment_id)))?;
        fs.sync_dir(dir)?;
    }
    Ok(())
}

pub(crate) fn file_name(segment_id: SegmentId) -> String {
    format!("{:08x}.seg", segment_id.0)
}

/// The ids of the segments in `dir`, ascending.
pub(crate) fn list(fs: &Fs, dir: &Path) -> io::Result<Vec<SegmentId>> {
    list_by_extension(fs, dir, "seg")
}

pub(crate) fn list_by_extension(
    fs: &Fs,
    dir: &Path,
    extension: &str,
) -> io::Result<Vec<SegmentId>> {
    let mut found = Vec::new();
    for path in fs.list(dir)? {
        let name = path.file_name().and_then(|name| name.to_str());
        let Some(digits) = name.and_then(|name| name.strip_suffix(extension)?.strip_suffix('.'))
        else {
            continue;
        };
        if let Ok(number) = u32::from_str_radix(digits, 16)
            && file_name(SegmentId(number)) == format!("{digits}.seg")
        {
            found.push(SegmentId(number));
        }
    }
    found.sort_unstable();
    Ok(found)
}

/// Reads and checks a segment file's header and size.
pub(crate) fn read_header(
    file: &File,
    path: &Path,
    cluster_id: ClusterId,
    segment_id: SegmentId,
) -> Result<SegmentHeader, OpenError> {
    let size = file
        .size()
        .map_err(|e| OpenError::io(path, "stat the segment", e))?;
    let mut block = [0; BLOCK_BYTES];
    if size < BLOCK_BYTES as u64 {
        return Err(OpenError::corrupt(path, size, "truncated segment header"));
    }
    file.read_exact_at(&mut block, 0)
        .map_err(|e| OpenError::io(path, "read the segment", e))?;
    validate_header(&block, size, path, cluster_id, segment_id)
}

pub(super) fn validate_header(
    block: &[u8],
    size: u64,
    path: &Path,
    cluster_id: ClusterId,
    segment_id: SegmentId,
) -> Result<SegmentHeader, OpenError> {
    let header: SegmentHeader =
        open_block(block, &SEGMENT).map_err(|fault| OpenError::block(path, fault))?;
    if header.cluster_id != cluster_id.0 {
        return Err(OpenError::corrupt(
            path,
            16,
            "the segment belongs to another cluster",
        ));
    }
    if header.segment_id != segment_id.0 {
        return Err(OpenError::corrupt(
            path,
            32,
            "the segment id does not match the file name",
        ));
    }
    let in_bounds = (MIN_SEGMENT_BYTES..=MAX_SEGMENT_BYTES).contains(&header.segment_bytes)
        && (header.segment_bytes as usize).is_multiple_of(BLOCK_BYTES);
    if !in_bounds || u64::from(header.segment_bytes) != size {
        return Err(OpenError::corrupt(
            path,
            size,
            format!(
                "the file has {size} bytes but its header declares {}",
                header.segment_bytes
            ),
        ));
    }
    Ok(header)
}

pub(crate) fn header_of(spec: &SegmentSpec) -> SegmentHeader {
    SegmentHeader {
        magic: SEGMENT.magic,
        version: SEGMENT.version,
        crc: 0,
        cluster_id: spec.cluster_id.0,
        segment_id: spec.segment_id.0,
        recycled_from: spec.reuse.unwrap_or_default().0,
        segment_bytes: spec.segment_bytes,
        salt: spec.salt,
    }
}
