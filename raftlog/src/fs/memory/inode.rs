//! The content of an in-memory file, with an undo log of its unsynced blocks.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use crate::fs::mapping::{Mapping, Pages, Usage};
use crate::limits::BLOCK_BYTES;

#[derive(Debug)]
pub(super) struct Inode {
    pub is_dir: bool,
    /// Whole blocks. The rest of the file is zero, so preallocated space needs no memory.
    pages: Arc<Pages>,
    size: usize,
    synced_size: usize,
    /// The durable content of each dirty block, by offset. Missing bytes are zero.
    undo: BTreeMap<usize, Vec<u8>>,
}

impl Clone for Inode {
    fn clone(&self) -> Self {
        Self {
            pages: Pages::new(self.pages.read(<[u8]>::to_vec)),
            undo: self.undo.clone(),
            ..*self
        }
    }
}

impl Inode {
    pub fn new(is_dir: bool) -> Self {
        Self {
            is_dir,
            pages: Pages::new(Vec::new()),
            size: 0,
            synced_size: 0,
            undo: BTreeMap::new(),
        }
    }

    pub fn size(&self) -> u64 {
        self.size as u64
    }

    pub fn allocated_bytes(&self) -> u64 {
        self.size.next_multiple_of(BLOCK_BYTES) as u64
    }

    pub fn read(&self, bytes: &mut [u8], at: usize) {
        self.pages.read(|all| {
            let stored = clip(all, at..at + bytes.len());
            bytes[..stored.len()].copy_from_slice(stored);
            bytes[stored.len()..].fill(0);
        });
    }

    pub fn write(&mut self, bytes: &[u8], at: usize) {
        let end = at + bytes.len();
        self.grow_pages(end);
        for block in (at - at % BLOCK_BYTES..end).step_by(BLOCK_BYTES) {
            let synced = block..self.synced_size.min(block + BLOCK_BYTES);
            let durable = || self.pages.read(|all| clip(all, synced).to_vec());
            self.undo.entry(block).or_insert_with(durable);
        }
        self.pages.write(at, bytes);
        self.size = self.size.max(end);
    }

    pub fn resize(&mut self, size: usize) {
        let removed = self.pages.read(|all| clip(all, size..self.size).len());
        if removed > 0 {
            self.write(&vec![0; removed], size);
        }
        self.size = size;
    }

    pub fn sync(&mut self) {
        self.undo.clear();
        self.synced_size = self.size;
    }

    pub fn map(&mut self, usage: Arc<Usage>) -> Mapping {
        self.grow_pages(self.size);
        Mapping::Memory(Arc::clone(&self.pages), usage)
    }

    /// Reverts the part of each dirty block that `lost` returns.
    pub fn lose_power(&mut self, keep_size: bool, mut lost: impl FnMut() -> Range<usize>) {
        for (block, mut durable) in std::mem::take(&mut self.undo) {
            durable.resize(BLOCK_BYTES, 0);
            let lost = lost();
            self.pages.write(block + lost.start, &durable[lost]);
        }
        let size = if keep_size {
            self.size
        } else {
            self.synced_size
        };
        // Shrink from the larger size, so that everything past the new end is zeroed.
        self.size = self.size.max(self.synced_size);
        self.resize(size);
        self.sync();
    }

    pub fn flip_bit(&mut self, bit: u64) {
        let (at, mask) = ((bit / 8) as usize, 1 << (bit % 8));
        assert!(at < self.size, "bit {bit} is past the end of the file");
        self.grow_pages(at + 1);
        let byte = self.pages.read(|all| all[at]);
        self.pages.write(at, &[byte ^ mask]);
        if let Some(durable) = self.undo.get_mut(&(at - at % BLOCK_BYTES)) {
            durable.resize(BLOCK_BYTES, 0);
            durable[at % BLOCK_BYTES] ^= mask;
        }
    }

    fn grow_pages(&mut self, bytes: usize) {
        if bytes > self.pages.read(<[u8]>::len) {
            assert!(Arc::strong_count(&self.pages) == 1, "a mapped file grew");
            let mut grown = Pages::new(vec![0; bytes.next_power_of_two().max(BLOCK_BYTES)]);
            self.pages
                .read(|all| grown.write(0, clip(all, 0..self.size)));
            self.pages = grown;
        }
    }
}

/// The part of `range` that lies within `bytes`.
fn clip(bytes: &[u8], range: Range<usize>) -> &[u8] {
    let end = range.end.min(bytes.len());
    &bytes[range.start.min(end)..end]
}
