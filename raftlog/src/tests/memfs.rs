//! The fault model of the in-memory file system.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;

use crate::fs::{Lock, MemFs, is_full};
use crate::limits::BLOCK_BYTES;

/// Every content that a file can have after a power loss, as the first byte of each sector.
fn outcomes(disk: &MemFs, path: &Path) -> BTreeSet<Option<Vec<u8>>> {
    let outcome = |seed| {
        let copy = disk.duplicate();
        copy.lose_power(seed);
        let bytes = copy.fs().read(path).ok()?;
        Some(bytes.into_iter().step_by(512).collect())
    };
    assert!((0..20).map(outcome).eq((0..20).map(outcome)));
    (0..500).map(outcome).collect()
}

#[test]
fn unsynced_blocks_survive_vanish_or_tear() {
    let (disk, path) = (MemFs::new(), Path::new("/a"));
    disk.fs()
        .replace_synced(path, &[1; 2 * BLOCK_BYTES])
        .unwrap();
    let file = disk.fs().open_for_writing(path).unwrap();
    file.write_at(&[2; BLOCK_BYTES], 0).unwrap();
    let found = outcomes(&disk, path);
    // Kept, lost, or torn on either side of seven sector boundaries.
    assert_eq!(found.len(), 16);
    assert!(found.into_iter().all(|found| found.unwrap()[8..] == [1; 8]));
    file.sync_data().unwrap();
    assert_eq!(outcomes(&disk, path).len(), 1);
    disk.fs().create(path).unwrap();
    disk.lose_unsynced(|_, _| false);
    disk.flip_bit(path, 10);
    assert_eq!(disk.fs().read(path).unwrap()[..3], [2, 6, 2]);
    file.sync().unwrap_err();
}

#[test]
fn names_and_content_are_synced_separately() {
    let (disk, path, temp) = (MemFs::new(), Path::new("/a"), Path::new("/b"));
    let fs = disk.fs();
    fs.replace_synced(path, &[1]).unwrap();
    fs.create(temp).unwrap().write_at(&[2], 0).unwrap();
    fs.rename(temp, path).unwrap();
    let mut expected = BTreeSet::from([vec![], vec![0], vec![1], vec![2]].map(Some));
    assert_eq!(outcomes(&disk, path), expected);
    fs.sync_dir(Path::new("/")).unwrap();
    expected.remove(&Some(vec![1]));
    assert_eq!(outcomes(&disk, path), expected);
    fs.remove_if_present(path).unwrap();
    expected.insert(None);
    assert_eq!(outcomes(&disk, path), expected);
}

#[test]
fn closing_a_file_frees_its_lock_and_space() {
    let (disk, path) = (MemFs::new(), Path::new("/a"));
    let fs = disk.fs();
    disk.set_capacity(Some(BLOCK_BYTES as u64));
    let (first, second) = (fs.create(path).unwrap(), fs.open(path).unwrap());
    first.allocate(1).unwrap();
    first.try_lock(Lock::Exclusive).unwrap();
    assert_eq!(
        second.try_lock(Lock::Shared).unwrap_err().kind(),
        ErrorKind::WouldBlock
    );
    drop(first);
    second.try_lock(Lock::Shared).unwrap();
    fs.remove_if_present(path).unwrap();
    assert!(is_full(&fs.write_synced(path, &[1]).unwrap_err()));
    assert!(is_full(&rustix::io::Errno::DQUOT.into()));
    drop(second);
    fs.write_synced(path, &[1]).unwrap();
}

#[test]
fn no_write_or_fault_changes_a_borrowed_slice() {
    let (disk, path) = (MemFs::new(), Path::new("/a"));
    disk.fs().replace_synced(path, &[1, 1]).unwrap();
    let file = disk.fs().open_for_writing(path).unwrap();
    let map = file.map().unwrap();
    let first = map.prefix(1);
    file.write_at(&[2], 1).unwrap();
    let mut slices = vec![map.prefix(2)];
    assert_eq!(first.as_ptr(), slices[0].as_ptr(), "an append made a copy");
    file.write_at(&[3], 1).unwrap();
    slices.push(map.prefix(2));
    disk.flip_bit(path, 2);
    slices.push(map.prefix(2));
    file.truncate(1).unwrap();
    slices.push(map.prefix(2));
    disk.lose_unsynced(|_, _| false);
    slices.push(map.prefix(2));
    assert_eq!(slices, [[1, 2], [1, 3], [5, 3], [5, 0], [5, 1]]);
}

#[test]
#[should_panic = "may be borrowed"]
fn a_segment_refuses_to_overwrite_readable_bytes() {
    let options = crate::OpenOptions {
        fs: MemFs::new().fs(),
        segment_bytes: crate::limits::MIN_SEGMENT_BYTES,
        ..Default::default()
    };
    let opened = crate::DataDir::open_single(Path::new("/data"), &options).unwrap();
    let segment = opened.log.segments().next().unwrap();
    let _ = segment.write_at(&[0], u64::from(segment.written_bytes()) - 1);
}
