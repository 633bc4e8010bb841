//! Conversions between I/O-safe descriptors and glommio's types, which only expose raw ones, and
//! system calls that have no safe wrapper.
#![allow(unsafe_code)]

use std::io;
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

/// Reads `TCP_INFO`, which neither `rustix` nor `socket2` wraps.
pub(super) fn tcp_info(fd: BorrowedFd<'_>) -> io::Result<libc::tcp_info> {
    // SAFETY: `tcp_info` holds only integers, so all zeros is a valid value.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let (value, mut len) = (
        (&raw mut info).cast(),
        size_of_val(&info) as libc::socklen_t,
    );
    let (fd, level) = (fd.as_raw_fd(), libc::IPPROTO_TCP);
    // SAFETY: The kernel writes at most `len` bytes to `value`, which has that size.
    match unsafe { libc::getsockopt(fd, level, libc::TCP_INFO, value, &raw mut len) } {
        0 => Ok(info),
        _ => Err(io::Error::last_os_error()),
    }
}
