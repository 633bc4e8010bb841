//! Conversions between I/O-safe descriptors and glommio's types, which only expose raw ones, and
//! system calls that have no safe wrapper.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd, IntoRawFd as _, OwnedFd};
use std::os::unix::thread::JoinHandleExt as _;
use std::thread::JoinHandle;

use glommio::net::TcpStream;

/// Moves a socket into a glommio listener on the current executor.
pub(super) fn adopt<T: FromRawFd>(socket: impl Into<OwnedFd>) -> T {
    // SAFETY: the descriptor is open, and `into_raw_fd` gives up its only owner.
    unsafe { T::from_raw_fd(socket.into().into_raw_fd()) }
}

pub(super) fn of_stream(stream: &TcpStream) -> BorrowedFd<'_> {
    // SAFETY: the stream closes its descriptor only when dropped, which the borrow prevents.
    unsafe { BorrowedFd::borrow_raw(stream.as_raw_fd()) }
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

/// Reads a thread's CPU mask. Thread 0 is the calling one.
pub(super) fn get_affinity(thread: libc::pid_t, mask: &mut [u64]) -> io::Result<()> {
    // SAFETY: the call writes at most the given number of bytes.
    checked(unsafe { libc::sched_getaffinity(thread, size_of_val(mask), mask.as_mut_ptr().cast()) })
}

/// Thread 0 is the calling one.
pub(super) fn set_affinity(thread: libc::pid_t, mask: &[u64]) -> io::Result<()> {
    // SAFETY: the call reads at most the given number of bytes.
    checked(unsafe { libc::sched_setaffinity(thread, size_of_val(mask), mask.as_ptr().cast()) })
}

/// Sets the CPU mask of the io_uring workers that the calling thread starts from now on.
pub(super) fn set_worker_affinity(ring: &io_uring::IoUring, mask: &[u64]) -> io::Result<()> {
    const IORING_REGISTER_IOWQ_AFF: libc::c_uint = 17;
    let (call, fd, bytes) = (
        libc::SYS_io_uring_register,
        ring.as_raw_fd(),
        size_of_val(mask),
    );
    // SAFETY: the call reads at most the given number of bytes.
    checked(unsafe { libc::syscall(call, fd, IORING_REGISTER_IOWQ_AFF, mask.as_ptr(), bytes) })
}

/// Sends `signal` to one thread. Does nothing if the thread has exited.
pub(super) fn signal_thread(thread: &JoinHandle<()>, signal: libc::c_int) {
    // SAFETY: the ID is valid until the thread is joined or detached, which the borrow prevents.
    unsafe { libc::pthread_kill(thread.as_pthread_t() as libc::pthread_t, signal) };
}

fn checked(result: impl Into<i64>) -> io::Result<()> {
    match result.into() {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}
