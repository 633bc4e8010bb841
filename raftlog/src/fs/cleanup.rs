//! Moves the closing, unmapping and unlinking of files off the threads that others wait for.
//!
//! These calls can take seconds, because the last of them frees the file's blocks. Any drop can make one, so
//! callers do not opt in: within [`CleanupQueue::defer`], the thread queues all such calls, and another thread
//! makes them in [`CleanupQueue::run`].

use std::cell::RefCell;
use std::io;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, mpsc};

use rustix::io::Errno;

use super::{Fs, counted_cleanup, is_full};

thread_local! {
    /// The queue that this thread defers to, and the length at which it stops doing so.
    static SCOPE: RefCell<Option<(CleanupQueue, usize)>> = const { RefCell::new(None) };
}

/// The deferred closes, unmaps and unlinks. Clones share the queue.
#[derive(Clone, Debug)]
pub struct CleanupQueue(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    sender: mpsc::Sender<Job>,
    receiver: Mutex<mpsc::Receiver<Job>>,
    waiting: AtomicUsize,
    /// Each running job holds a read lock, so taking the write lock waits for them.
    running: RwLock<()>,
}

pub(super) enum Job {
    Drop(Box<dyn Send>),
    Remove(Fs, PathBuf),
}

/// A value whose drop can block, and is therefore deferred if possible.
#[derive(Debug)]
pub(crate) struct Deferred<T: Send + 'static>(Option<T>);

impl Default for CleanupQueue {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel();
        Self(Arc::new(Shared {
            sender,
            receiver: Mutex::new(receiver),
            waiting: AtomicUsize::new(0),
            running: RwLock::new(()),
        }))
    }
}

impl CleanupQueue {
    /// Runs `work`, and queues its cleanup. While `waiting_max` jobs are waiting, `work` makes those calls itself.
    pub fn defer<T>(&self, waiting_max: usize, work: impl FnOnce() -> T) -> T {
        let outer = SCOPE.replace(Some((self.clone(), waiting_max)));
        let result = work();
        SCOPE.set(outer);
        result
    }

    /// The number of jobs that have not started. Does not block.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.0.waiting.load(Ordering::Relaxed)
    }

    /// Runs up to `jobs_max` jobs, oldest first. Several threads may do so at once. Blocks.
    ///
    /// # Errors
    /// A file could not be deleted.
    pub fn run(&self, jobs_max: usize) -> io::Result<()> {
        for _ in 0..jobs_max {
            let _running = self.0.running.read();
            let Some(job) = self.pop() else { break };
            job.run()?;
        }
        Ok(())
    }

    fn push(&self, job: Job) {
        self.0.waiting.fetch_add(1, Ordering::Relaxed);
        // This cannot fail, because `self` owns the receiver.
        let _ = self.0.sender.send(job);
    }

    fn pop(&self) -> Option<Job> {
        let receiver = self.0.receiver.lock();
        let job = (receiver.unwrap_or_else(PoisonError::into_inner).try_recv()).ok()?;
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
        Some(job)
    }

    /// Completes every job that has been queued so far.
    fn flush(&self) -> io::Result<()> {
        self.run(self.waiting())?;
        counted_cleanup(|| drop(self.0.running.write()));
        Ok(())
    }
}

impl Job {
    fn run(self) -> io::Result<()> {
        match self {
            Self::Drop(value) => drop(value),
            Self::Remove(fs, path) => fs.remove_if_present(&path)?,
        }
        Ok(())
    }
}

/// A place in the queue that the current thread defers to.
pub(super) struct Vacancy(CleanupQueue);

impl Vacancy {
    /// `None` if the thread must make the call itself.
    pub(super) fn find() -> Option<Self> {
        let (queue, waiting_max) = scope()?;
        (queue.waiting() < waiting_max).then_some(Self(queue))
    }

    pub(super) fn fill(self, job: Job) {
        self.0.push(job);
    }
}

/// Makes a call that takes disk space or a descriptor. If there is none, completes the deferred cleanup, which may
/// free some, and tries again.
pub(super) fn retry_after_cleanup<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let result = call();
    if let Err(error) = &result
        && (is_full(error) || Errno::from_io_error(error) == Some(Errno::MFILE))
        && let Some((queue, _)) = scope()
    {
        queue.flush()?;
        return call();
    }
    result
}

fn scope() -> Option<(CleanupQueue, usize)> {
    // This fails only while the thread exits.
    SCOPE.try_with(|scope| scope.borrow().clone()).ok()?
}

impl<T: Send + 'static> Deferred<T> {
    pub(super) fn new(value: T) -> Self {
        Self(Some(value))
    }
}

impl<T: Send + 'static> Deref for Deferred<T> {
    type Target = T;

    fn deref(&self) -> &T {
        match &self.0 {
            Some(value) => value,
            None => unreachable!("only `drop` takes the value"),
        }
    }
}

impl<T: Send + 'static> Drop for Deferred<T> {
    fn drop(&mut self) {
        if let Some(vacancy) = Vacancy::find() {
            vacancy.fill(Job::Drop(Box::new(self.0.take())));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::fs::{CallCounter, MemFs};
    use crate::limits::BLOCK_BYTES;

    const BLOCK: [u8; BLOCK_BYTES] = [1; BLOCK_BYTES];

    #[test]
    fn closing_and_unmapping_make_no_call_until_the_queue_runs() {
        let (dir, fs) = (tempfile::tempdir().unwrap(), Fs::os());
        let (queue, calls) = (CleanupQueue::default(), CallCounter::default());
        let file = fs.create(&dir.path().join("a")).unwrap();
        file.write_at(&BLOCK, 0).unwrap();
        let mapping = file.map().unwrap();
        calls.attach();
        queue.defer(usize::MAX, || drop((file, mapping)));
        assert_eq!((calls.progress().completed, queue.waiting()), (0, 2));
        queue.run(usize::MAX).unwrap();
        assert_eq!((calls.progress().completed, queue.waiting()), (2, 0));

        queue.defer(usize::MAX, || {
            fs.sync_dir(dir.path()).unwrap();
            fs.list(dir.path()).unwrap();
        });
        assert_eq!(queue.waiting(), 2, "directories are closed later too");
    }

    #[test]
    fn a_full_queue_makes_the_caller_close_the_file() {
        let (disk, queue) = (MemFs::new(), CleanupQueue::default());
        let files = ["/a", "/b", "/c"].map(|path| disk.fs().create(path.as_ref()).unwrap());
        let operations = disk.operations();
        queue.defer(2, || drop(files));
        assert_eq!((disk.operations() - operations, queue.waiting()), (1, 2));
    }

    #[test]
    fn a_discarded_file_loses_its_name_at_once_and_its_space_later() {
        let (disk, queue, path) = (MemFs::new(), CleanupQueue::default(), Path::new("/a.seg"));
        let fs = disk.fs();
        fs.write_synced(path, &BLOCK).unwrap();
        queue.defer(usize::MAX, || fs.discard(path)).unwrap();
        assert_eq!(fs.list("/".as_ref()).unwrap(), [Path::new("/a.seg.new")]);
        // The deferred unlink must not hit a successor.
        fs.write_synced(path, &BLOCK).unwrap();
        queue.run(usize::MAX).unwrap();
        assert_eq!(fs.list("/".as_ref()).unwrap(), [path]);
        assert_eq!(disk.used_bytes(), BLOCK_BYTES as u64);
    }

    #[test]
    fn a_write_to_a_full_disk_gets_the_space_that_is_about_to_be_freed() {
        let (disk, queue) = (MemFs::new(), CleanupQueue::default());
        let fs = disk.fs();
        disk.set_capacity(Some(BLOCK_BYTES as u64));
        queue.defer(usize::MAX, || {
            fs.write_synced("/a".as_ref(), &BLOCK).unwrap();
            fs.discard("/a".as_ref()).unwrap();
            fs.write_synced("/b".as_ref(), &BLOCK).unwrap();
            assert!(is_full(
                &fs.write_synced("/c".as_ref(), &BLOCK).unwrap_err()
            ));
        });
    }
}
