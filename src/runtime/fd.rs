//! Conversions between I/O-safe descriptors and glommio's types, which only expose raw ones.
#![allow(unsafe_code)]

use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd, IntoRawFd as _, OwnedFd};

use glommio::io::DmaFile;
use glommio::net::TcpStream;

/// Moves a socket into a glommio listener or stream on the current executor.
pub(super) fn adopt<T: FromRawFd>(socket: impl Into<OwnedFd>) -> T {
    // SAFETY: the descriptor is open, and `into_raw_fd` gives up its only owner.
    unsafe { T::from_raw_fd(socket.into().into_raw_fd()) }
}

pub(super) fn of_stream(stream: &TcpStream) -> BorrowedFd<'_> {
    // SAFETY: the stream closes its descriptor only when dropped, which the borrow prevents.
    unsafe { BorrowedFd::borrow_raw(stream.as_raw_fd()) }
}

pub(super) fn of_file(file: &DmaFile) -> BorrowedFd<'_> {
    // SAFETY: `file` cannot be closed or dropped while borrowed, so its descriptor stays open.
    unsafe { BorrowedFd::borrow_raw(file.as_raw_fd()) }
}
