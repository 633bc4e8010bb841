//! Loads a snapshot into the shards, before any later log entry is dispatched.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use ticketing_raftlog::{OpenError, SnapshotReader};

use crate::fatal::Fatal;
use crate::runtime;

use super::dispatch::Dispatcher;

pub(super) struct Restore {
    // `None` while a background thread is reading the next chunk.
    reader: Option<SnapshotReader>,
    job: Option<Job>,
}

type Job = Pin<Box<dyn Future<Output = Read>>>;

struct Read {
    reader: SnapshotReader,
    body: Vec<u8>,
    result: Result<Option<u32>, OpenError>,
}

impl Restore {
    pub(super) fn new(reader: SnapshotReader) -> Self {
        Self {
            reader: Some(reader),
            job: None,
        }
    }

    /// Starts reading the next chunk, unless a shard's channel is full.
    pub(super) fn turn(&mut self, dispatcher: &mut Dispatcher) {
        dispatcher.unpark();
        if !dispatcher.is_parked()
            && let Some(mut reader) = self.reader.take()
        {
            self.job = Some(Box::pin(runtime::blocking(move || {
                let mut body = Vec::new();
                let result = reader.next_chunk(&mut body);
                Read {
                    reader,
                    body,
                    result,
                }
            })));
        }
    }

    /// Polls the background read of a snapshot chunk and sends its locks to the shards. Returns
    /// `Ready(true)` once the whole snapshot has been read.
    pub(super) fn poll_job(
        &mut self,
        cx: &mut Context<'_>,
        dispatcher: &mut Dispatcher,
    ) -> Poll<bool> {
        let Some(job) = &mut self.job else {
            return Poll::Pending;
        };
        let Poll::Ready(read) = job.as_mut().poll(cx) else {
            return Poll::Pending;
        };
        self.job = None;
        let index = read.reader.meta().index;
        let all = match read.result {
            Ok(Some(_)) => false,
            Ok(None) => true,
            Err(error) => Fatal::Corrupt.exit(error),
        };
        // Pass on even the empty read at end of file. Otherwise shards would never learn the log
        // index of a snapshot that holds no locks.
        if let Err(error) = dispatcher.restore(index, &read.body) {
            Fatal::Corrupt.exit(format_args!(
                "{}: {error}; the snapshot is damaged or from another version; do not restart on \
                 this data directory",
                read.reader.path().display()
            ));
        }
        self.reader = Some(read.reader);
        Poll::Ready(all)
    }
}
