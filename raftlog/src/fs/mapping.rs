//! Memory that is read in place while it is being appended to. Contains the crate's only `unsafe`.
#![allow(unsafe_code)]

use std::io;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::Arc;

use memmap2::Mmap;

/// A shared, read-only mapping of a segment file.
///
/// No byte may change while a slice refers to it. [`crate::Segment`] ensures that:
/// - The file's size is fixed.
/// - Slices end at the written offset. The holder of the directory lock writes each byte once,
///   before that offset passes it. Only recovery sees the entire file, and it does not write while
///   reading.
/// - A direct write invalidates its own pages before it completes, so later reads see it.
/// - A file is reused only after its previous `Segment` is dropped (`Log::recycle`).
/// - Tools that inspect a running node's log read copies instead of mapping it.
#[derive(Debug)]
pub(crate) enum Mapping {
    Os(Mmap),
    Memory(Arc<Pages>),
}

impl Mapping {
    pub(super) fn of_file(file: &std::fs::File) -> io::Result<Self> {
        // SAFETY: see the rules above.
        unsafe { Mmap::map(file) }.map(Self::Os)
    }

    /// The first `bytes` bytes of the file.
    #[inline]
    pub(crate) fn prefix(&self, bytes: usize) -> &[u8] {
        match self {
            Self::Os(map) => &map[..bytes],
            Self::Memory(pages) => pages.get(0..bytes),
        }
    }
}

/// The page cache of an in-memory file: a boxed slice that can be written while it is mapped.
#[derive(Debug)]
pub(crate) struct Pages(NonNull<[u8]>);

// SAFETY: `Pages` owns its allocation.
unsafe impl Send for Pages {}
// SAFETY: every access either holds the mutex of `MemFs` or follows the rules of `Mapping`.
unsafe impl Sync for Pages {}

impl Pages {
    pub(super) fn new(bytes: Vec<u8>) -> Arc<Self> {
        Arc::new(Self(Box::leak(bytes.into_boxed_slice()).into()))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// The part of `range` that lies within the allocation.
    pub(super) fn get(&self, range: Range<usize>) -> &[u8] {
        let end = range.end.min(self.len());
        let start = range.start.min(end);
        // SAFETY: the range is in bounds, and it is not written while the slice lives.
        unsafe { std::slice::from_raw_parts(self.0.cast().add(start).as_ptr(), end - start) }
    }

    pub(super) fn write(&self, at: usize, bytes: &[u8]) {
        assert!(at <= self.len() && bytes.len() <= self.len() - at);
        // SAFETY: the range is in bounds, and no slice refers to it.
        unsafe { std::ptr::copy(bytes.as_ptr(), self.0.cast().add(at).as_ptr(), bytes.len()) }
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        // SAFETY: the pointer came from `Box::leak` in `Pages::new`.
        drop(unsafe { Box::from_raw(self.0.as_ptr()) });
    }
}
