//! An authenticated connection and its unwritten output.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::connect::Stream;

pub(super) struct Socket {
    stream: Stream,
    /// Cleared once all of it is written and flushed.
    pub(super) output: Vec<u8>,
    written: usize,
}

impl Socket {
    pub(super) fn new(stream: Stream) -> Self {
        Self {
            stream,
            output: Vec::new(),
            written: 0,
        }
    }

    /// Reads at least one byte. The end of the stream is an error.
    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let mut buffer = ReadBuf::new(buffer);
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer))?;
        Poll::Ready(match buffer.filled().len() {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            count => Ok(count),
        })
    }

    /// Asks the kernel, because the runtime may not have polled for readiness since bytes arrived.
    pub(super) fn has_unread(&self) -> bool {
        let peek = |tcp| SockRef::from(tcp).peek(&mut [MaybeUninit::uninit()]);
        self.stream
            .tcp()
            .is_some_and(|tcp| matches!(peek(tcp), Ok(1)))
    }

    pub(super) fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.output.len() {
            let rest = &self.output[self.written..];
            match ready!(Pin::new(&mut self.stream).poll_write(cx, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.written += count,
            }
        }
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.output.clear();
        self.written = 0;
        Poll::Ready(Ok(()))
    }
}
