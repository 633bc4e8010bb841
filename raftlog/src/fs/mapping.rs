//! Memory that is read in place while it is being appended to. Contains the crate's only `unsafe`.
#![allow(unsafe_code)]

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use memmap2::{Advice, Mmap};

use super::os::{Handle, handle};

/// Linux cuts a request to read ahead short at the device's limit, which is 128 KiB by default.
const PREFETCH_STEP_BYTES: usize = 128 << 10;

/// A shared, read-only mapping of a segment file.
///
/// No byte of an OS file may change while a slice refers to it. [`crate::Segment`] ensures that:
/// - The file's size is fixed.
/// - Slices end at the written offset. The holder of the directory lock writes each byte once,
///   before that offset passes it. Only recovery sees the entire file, and it does not write while
///   reading.
/// - A direct write invalidates its own pages before it completes, so later reads see it.
/// - A file is reused only after its previous `Segment` is dropped (`Log::recycle`).
/// - Tools that inspect a running node's log read copies instead of mapping it.
#[derive(Debug)]
pub(crate) enum Mapping {
    Os(Handle<Mmap>),
    Memory(Arc<Pages>, Arc<Usage>),
}

impl Mapping {
    pub(super) fn of_file(file: &std::fs::File) -> io::Result<Self> {
        // SAFETY: see the rules above.
        unsafe { Mmap::map(file) }.map(|map| Self::Os(handle(map)))
    }

    /// The first `bytes` bytes of the file.
    #[inline]
    pub(crate) fn prefix(&self, bytes: usize) -> &[u8] {
        match self {
            Self::Os(map) => &map[..bytes],
            Self::Memory(pages, usage) => {
                usage.operations.fetch_add(1, Ordering::Relaxed);
                pages.lend(bytes)
            }
        }
    }

    /// Starts reading `range` from the disk. A page fault would also read the pages around it, which
    /// can be megabytes.
    pub(crate) fn prefetch(&self, range: Range<usize>) {
        match self {
            Self::Os(map) => {
                for at in range.clone().step_by(PREFETCH_STEP_BYTES) {
                    let bytes = PREFETCH_STEP_BYTES.min(range.end - at);
                    // After a failure, page faults read the bytes.
                    let _ = map.advise_range(Advice::WillNeed, at, bytes);
                }
            }
            Self::Memory(_, usage) => usage.add_read(range.len()),
        }
    }
}

/// Counts the uses of an in-memory disk, including those through its mappings.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    pub(super) operations: AtomicU64,
    pub(super) read_bytes: AtomicU64,
}

impl Usage {
    pub(super) fn add_read(&self, bytes: usize) {
        self.read_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

/// The page cache of an in-memory file. It can be written while it is mapped, in any order: a write
/// to bytes that a slice may refer to goes to a copy, which later slices see.
#[derive(Debug, Default)]
pub(crate) struct Pages(Mutex<Buffers>);

#[derive(Debug, Default)]
struct Buffers {
    /// Never resized or mutably dereferenced, which would invalidate the slices.
    current: Vec<u8>,
    /// Slices may refer to this many bytes at the start of `current`.
    lent_bytes: usize,
    /// Earlier buffers that slices may refer to. The first write without a mapping frees them.
    replaced: Vec<Vec<u8>>,
}

impl Pages {
    pub(super) fn new(bytes: Vec<u8>) -> Arc<Self> {
        let pages = Self::default();
        pages.lock().current = bytes;
        Arc::new(pages)
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&[u8]) -> T) -> T {
        read(&self.lock().current)
    }

    pub(super) fn write(self: &mut Arc<Self>, at: usize, bytes: &[u8]) {
        let is_mapped = Arc::get_mut(self).is_none();
        let buffers = &mut *self.lock();
        // Also checks the bounds.
        if buffers.current[at..][..bytes.len()] == *bytes {
            return;
        }
        if !is_mapped {
            (buffers.lent_bytes, buffers.replaced) = (0, Vec::new());
        } else if at < buffers.lent_bytes {
            let copy = buffers.current.clone();
            let lent = std::mem::replace(&mut buffers.current, copy);
            buffers.replaced.push(lent);
            buffers.lent_bytes = 0;
        }
        let start = buffers.current.as_mut_ptr();
        // SAFETY: the range is in bounds and after the lent bytes, and the mutex excludes readers.
        unsafe { start.add(at).copy_from(bytes.as_ptr(), bytes.len()) }
    }

    fn lend(&self, bytes: usize) -> &[u8] {
        let mut buffers = self.lock();
        assert!(bytes <= buffers.current.len());
        buffers.lent_bytes = buffers.lent_bytes.max(bytes);
        // SAFETY: `write` neither changes nor frees lent bytes while `self` is borrowed.
        unsafe { std::slice::from_raw_parts(buffers.current.as_ptr(), bytes) }
    }

    fn lock(&self) -> MutexGuard<'_, Buffers> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
