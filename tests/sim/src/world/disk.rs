//! A simulated disk. On power loss, each unsynced block is kept, lost or torn.

use std::collections::BTreeSet;

use ticketing_raftlog::SegmentId;
use ticketing_raftlog::limits::{BLOCK_BYTES, MIN_SEGMENT_BYTES};

use super::rng::Rng;

/// The unit of atomic writes.
const SECTOR_BYTES: usize = 512;
/// Large enough that only an injected fault fills the disk.
const DISK_BYTES: u64 = 1 << 40;
const RESERVE_BYTES: u64 = MIN_SEGMENT_BYTES as u64;

#[derive(Clone, Debug)]
pub struct SegmentFile {
    pub segment_id: SegmentId,
    /// The previous ID of a recycled file, which may still contain that segment's data.
    pub recycled_from: SegmentId,
    /// The contents as seen through the page cache.
    pub bytes: Vec<u8>,
    durable: Vec<u8>,
    dirty: BTreeSet<u32>,
}

impl SegmentFile {
    /// The contents that are certain to survive power loss.
    #[must_use]
    pub fn durable(&self) -> &[u8] {
        &self.durable
    }
}

/// One node's log segments and free space.
///
/// Creating or removing a file is immediately durable. `tests/powercut` covers power loss during
/// directory operations.
#[derive(Clone, Debug)]
pub struct Disk {
    segments: Vec<SegmentFile>,
    free_bytes: u64,
    /// Space taken by [`Disk::fill`].
    filler_bytes: u64,
    snapshot_bytes: u64,
    /// Space set aside so that a full disk can still take a snapshot and compact the log.
    reserve_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoSpace;

impl Default for Disk {
    fn default() -> Self {
        Self {
            segments: Vec::new(),
            free_bytes: DISK_BYTES,
            filler_bytes: 0,
            snapshot_bytes: 0,
            reserve_bytes: 0,
        }
    }
}

/// The blocks covered by a sync in progress.
#[derive(Clone, Debug, Default)]
pub struct Sync {
    blocks: Vec<(SegmentId, u32)>,
}

/// How many unsynced blocks a power loss kept, lost and tore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PowerLossReport {
    pub kept: u64,
    pub lost: u64,
    pub torn: u64,
}

impl Disk {
    /// The segments, oldest first.
    #[must_use]
    pub fn segments(&self) -> &[SegmentFile] {
        &self.segments
    }

    /// Adds a zero-filled segment.
    pub fn add(&mut self, segment_id: SegmentId, bytes: u32) -> Result<(), NoSpace> {
        self.allocate(u64::from(bytes))?;
        let content = vec![0; bytes as usize];
        self.segments.push(SegmentFile {
            segment_id,
            recycled_from: SegmentId(0),
            bytes: content.clone(),
            durable: content,
            dirty: BTreeSet::new(),
        });
        Ok(())
    }

    /// Recycles the oldest segment under a new ID, without erasing it.
    pub fn reuse_oldest(&mut self, segment_id: SegmentId) {
        let mut file = self.segments.remove(0);
        file.recycled_from = file.segment_id;
        file.segment_id = segment_id;
        self.segments.push(file);
    }

    pub fn remove_oldest(&mut self) {
        let file = self.segments.remove(0);
        self.free_bytes += file.bytes.len() as u64;
    }

    /// Removes all segments with an ID above `last`.
    pub fn drop_above(&mut self, last: SegmentId) {
        while self
            .segments
            .last()
            .is_some_and(|file| file.segment_id > last)
        {
            let file = self.segments.pop();
            self.free_bytes += file.map_or(0, |file| file.bytes.len() as u64);
        }
    }

    /// Simulates unrelated files that leave at most `left_bytes` free.
    pub fn fill(&mut self, left_bytes: u64) {
        let taken = self.free_bytes.saturating_sub(left_bytes);
        self.free_bytes -= taken;
        self.filler_bytes += taken;
    }

    /// Undoes [`Disk::fill`].
    pub fn remove_filler(&mut self) {
        self.free_bytes += std::mem::take(&mut self.filler_bytes);
    }

    /// Sets aside disk space for snapshots, unless that is already done or the disk is full.
    pub fn hold_reserve(&mut self) {
        if self.reserve_bytes == 0 && self.allocate(RESERVE_BYTES).is_ok() {
            self.reserve_bytes = RESERVE_BYTES;
        }
    }

    /// Allocates disk space for a new snapshot, then frees the old snapshot's space. Fails if the
    /// disk cannot hold both at once.
    pub fn save_snapshot(&mut self, bytes: u64, use_reserve: bool) -> Result<(), NoSpace> {
        if use_reserve {
            self.free_bytes += std::mem::take(&mut self.reserve_bytes);
        }
        let saved = self.allocate(bytes);
        if saved.is_ok() {
            self.free_bytes += std::mem::replace(&mut self.snapshot_bytes, bytes);
        }
        if use_reserve {
            self.hold_reserve();
        }
        saved
    }

    pub fn sync_all(&mut self) {
        for file in &mut self.segments {
            file.dirty.clear();
            file.durable.clone_from(&file.bytes);
        }
    }

    fn allocate(&mut self, bytes: u64) -> Result<(), NoSpace> {
        self.free_bytes = self.free_bytes.checked_sub(bytes).ok_or(NoSpace)?;
        Ok(())
    }

    /// Writes to the page cache. Panics if the range is not within an existing segment.
    pub fn write(&mut self, segment_id: SegmentId, offset: u32, bytes: &[u8]) {
        let file = self.file_mut(segment_id);
        let at = offset as usize;
        file.bytes[at..at + bytes.len()].copy_from_slice(bytes);
        let blocks = at / BLOCK_BYTES..(at + bytes.len()).div_ceil(BLOCK_BYTES);
        file.dirty.extend(blocks.map(|block| block as u32));
    }

    /// Starts a sync of all blocks that are currently dirty.
    #[must_use]
    pub fn begin_sync(&self) -> Sync {
        let blocks_of = |file: &SegmentFile| {
            let id = file.segment_id;
            file.dirty
                .iter()
                .map(move |&block| (id, block))
                .collect::<Vec<_>>()
        };
        Sync {
            blocks: self.segments.iter().flat_map(blocks_of).collect(),
        }
    }

    /// Makes the blocks of `sync` durable.
    pub fn end_sync(&mut self, sync: &Sync) {
        for &(id, block) in &sync.blocks {
            if let Some(file) = self.segments.iter_mut().find(|f| f.segment_id == id) {
                file.dirty.remove(&block);
                let range = block as usize * BLOCK_BYTES..(block as usize + 1) * BLOCK_BYTES;
                file.durable[range.clone()].copy_from_slice(&file.bytes[range]);
            }
        }
    }

    /// Whether the byte range `from..to` of a segment would survive power loss.
    #[must_use]
    pub fn is_durable(&self, segment_id: SegmentId, from: u32, to: u32) -> bool {
        let file = self.segments.iter().find(|f| f.segment_id == segment_id);
        let range = from as usize..to as usize;
        file.is_some_and(|file| file.bytes[range.clone()] == file.durable[range])
    }

    /// Keeps, loses or tears each unsynced block. Tears fall on sector boundaries.
    pub fn lose_power(&mut self, rng: &mut Rng) -> PowerLossReport {
        let mut report = PowerLossReport::default();
        for file in &mut self.segments {
            for block in std::mem::take(&mut file.dirty) {
                let at = block as usize * BLOCK_BYTES;
                let reached = match rng.below(3) {
                    0 => {
                        report.lost += 1;
                        continue;
                    }
                    1 => {
                        report.kept += 1;
                        at..at + BLOCK_BYTES
                    }
                    _ => {
                        report.torn += 1;
                        let sectors = rng.range(1, (BLOCK_BYTES / SECTOR_BYTES - 1) as u64);
                        let boundary = at + sectors as usize * SECTOR_BYTES;
                        if rng.chance(500) {
                            at..boundary
                        } else {
                            boundary..at + BLOCK_BYTES
                        }
                    }
                };
                file.durable[reached.clone()].copy_from_slice(&file.bytes[reached]);
            }
            file.bytes.clone_from(&file.durable);
        }
        report
    }

    /// Flips one bit on the device and in the page cache. Panics if the byte does not exist.
    pub fn flip_bit(&mut self, segment_id: SegmentId, offset: u32, bit: u8) {
        let file = self.file_mut(segment_id);
        file.bytes[offset as usize] ^= 1 << (bit % 8);
        file.durable[offset as usize] ^= 1 << (bit % 8);
    }

    fn file_mut(&mut self, segment_id: SegmentId) -> &mut SegmentFile {
        match self
            .segments
            .iter_mut()
            .find(|f| f.segment_id == segment_id)
        {
            Some(file) => file,
            None => panic!("segment {segment_id} does not exist"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written() -> Disk {
        let mut disk = Disk::default();
        disk.add(SegmentId(1), 16 * BLOCK_BYTES as u32)
            .expect("the disk should have space");
        disk.write(SegmentId(1), 0, &[1; 4 * BLOCK_BYTES]);
        disk
    }

    #[test]
    fn power_loss_affects_only_unsynced_blocks() {
        let (mut lost, mut kept, mut torn) = (0, 0, 0);
        for seed in 0..50 {
            let mut disk = written();
            let sync = disk.begin_sync();
            disk.write(SegmentId(1), 4 * BLOCK_BYTES as u32, &[2; 2 * BLOCK_BYTES]);
            disk.end_sync(&sync);
            let report = disk.lose_power(&mut Rng::new(seed));
            lost += report.lost;
            kept += report.kept;
            torn += report.torn;
            let bytes = &disk.segments()[0].bytes;
            assert!(bytes[..4 * BLOCK_BYTES].iter().all(|&byte| byte == 1));
        }
        assert!(lost > 10 && kept > 10 && torn > 10);
        assert_eq!(lost + kept + torn, 100);
    }

    #[test]
    fn interrupted_sync_is_not_durable() {
        let mut disk = written();
        let _interrupted = disk.begin_sync();
        let mut all_kept = true;
        for seed in 0..20 {
            let mut copy = disk.clone();
            copy.lose_power(&mut Rng::new(seed));
            all_kept &= copy.segments()[0].bytes[..4 * BLOCK_BYTES]
                .iter()
                .all(|&b| b == 1);
        }
        assert!(!all_kept);
        disk.flip_bit(SegmentId(1), 5, 3);
        assert_eq!(disk.segments()[0].bytes[5], 1 ^ 8);
    }

    #[test]
    fn recycled_segment_keeps_stale_bytes() {
        let mut disk = written();
        let sync = disk.begin_sync();
        disk.end_sync(&sync);
        disk.reuse_oldest(SegmentId(2));
        let file = &disk.segments()[0];
        let ids = (file.segment_id, file.recycled_from);
        assert_eq!(ids, (SegmentId(2), SegmentId(1)));
        assert_eq!((file.bytes[0], file.durable()[0]), (1, 1));
        // If a power loss discards a write, the recycled file's old bytes show up in its place.
        let mut stale = false;
        for seed in 0..20 {
            let mut copy = disk.clone();
            copy.write(SegmentId(2), 0, &[2; BLOCK_BYTES]);
            copy.lose_power(&mut Rng::new(seed));
            stale |= copy.segments()[0].bytes[..BLOCK_BYTES]
                .iter()
                .all(|&b| b == 1);
        }
        assert!(stale);
    }

    #[test]
    fn full_disk_allows_recycling_and_one_snapshot() {
        let mut disk = written();
        let size = 16 * BLOCK_BYTES as u32;
        disk.hold_reserve();
        disk.fill(1_000);
        assert_eq!(disk.add(SegmentId(2), size), Err(NoSpace));
        assert_eq!(disk.save_snapshot(1_001, false), Err(NoSpace));
        assert_eq!(
            disk.save_snapshot(1_000 + RESERVE_BYTES + 1, true),
            Err(NoSpace)
        );
        assert_eq!(
            disk.save_snapshot(1_001, true),
            Ok(()),
            "the snapshot should fit in the disk space reserved for it"
        );
        assert_eq!(
            disk.save_snapshot(RESERVE_BYTES, true),
            Err(NoSpace),
            "a second snapshot should not fit: the first used part of the space reserved for \
             snapshots"
        );
        disk.reuse_oldest(SegmentId(2));
        disk.remove_oldest();
        assert_eq!(disk.add(SegmentId(3), size), Ok(()));
        disk.remove_filler();
        assert_eq!(disk.add(SegmentId(4), size), Ok(()));
        disk.drop_above(SegmentId(3));
        assert_eq!(disk.segments().len(), 1);
    }
}
