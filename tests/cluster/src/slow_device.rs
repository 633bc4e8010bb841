//! A disk image with slow flushes. A loop device turns each flush into an fsync of its image, so a
//! FUSE file that delays fsync makes a slow disk without device-mapper.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    BackgroundSession, FileAttr, FileHandle, FileType, Filesystem, INodeNo, LockOwner, OpenFlags,
    ReplyAttr, ReplyData, ReplyEmpty, ReplyWrite, Request, WriteFlags,
};

/// Mounts a file over `image` that has the same contents, but takes `flush_ms` to sync.
pub fn mount(image: &Path, flush_ms: &Arc<AtomicU64>) -> std::io::Result<BackgroundSession> {
    let file = File::options().read(true).write(true).open(image)?;
    let image_fs = SlowImage {
        size: file.metadata()?.len(),
        file,
        flush_ms: Arc::clone(flush_ms),
    };
    fuser::spawn_mount(image_fs, image, &fuser::Config::default())
}

struct SlowImage {
    file: File,
    size: u64,
    flush_ms: Arc<AtomicU64>,
}

impl Filesystem for SlowImage {
    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attr = FileAttr {
            ino,
            size: self.size,
            blocks: self.size / 512,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        };
        reply.attr(&Duration::from_secs(3_600), &attr);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let mut bytes = vec![0; size as usize];
        match self.file.read_at(&mut bytes, offset) {
            Ok(count) => reply.data(&bytes[..count]),
            Err(error) => reply.error(error.into()),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.file.write_all_at(data, offset) {
            Ok(()) => reply.written(data.len() as u32),
            Err(error) => reply.error(error.into()),
        }
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        std::thread::sleep(Duration::from_millis(self.flush_ms.load(Ordering::Relaxed)));
        reply.ok();
    }
}
