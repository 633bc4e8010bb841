//! Disk error policy: running out of space or file descriptors is retried. After any other error the
//! node exits, with a code that says whether a restart is enough.

use std::fmt::Display;
use std::io;

use rustix::io::Errno;
use ticketing_raftlog::{Reserve, is_disk_full};

use crate::fatal::{Fatal, FatalError};

/// Whether the error is a lack of disk space or file descriptors.
pub(crate) fn is_full(error: &io::Error) -> bool {
    let has_no_files = matches!(
        Errno::from_io_error(error),
        Some(Errno::MFILE | Errno::NFILE)
    );
    has_no_files || is_disk_full(error)
}

/// The remedy in an [`ticketing_raftlog::OpenError`] is meant for a node that cannot start.
pub(crate) fn without_remedy(error: &impl Display) -> String {
    let message = error.to_string();
    message.split("; ").next().unwrap_or_default().to_owned()
}

/// Runs a blocking operation. If the disk is full, frees the reserved disk space and retries. The
/// caller must restore the reserve.
pub(crate) fn with_reserve<T>(
    reserve: &Reserve,
    mut operation: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    match operation() {
        Err(error) if is_disk_full(&error) && reserve.is_held() => {
            reserve.release()?;
            operation()
        }
        done => done,
    }
}

/// Whether another program deleted a temporary file before it was complete. Nothing depends on such
/// a file, so writing it again is safe.
pub(crate) fn was_deleted(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound
}

/// Runs a blocking operation that creates a file, and repeats it once if that file was deleted.
pub(crate) fn retry_if_deleted<T>(mut create: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    match create() {
        Err(error) if was_deleted(&error) => create(),
        done => done,
    }
}

/// Tries to reserve the disk space for snapshots again. Errors are ignored, because the caller
/// already reports a full or failing disk.
pub(crate) fn restore_reserve(reserve: &Reserve) {
    let _ = reserve.hold();
}

/// The error for a failed disk operation, after which the state on disk is unknown.
pub(crate) fn disk_error(error: &io::Error, operation: &str) -> FatalError {
    FatalError::if_transient(error, format_args!("{operation} failed")).unwrap_or_else(|| {
        Fatal::Disk.error(format_args!(
            "{operation} failed: {error}; exiting because the state on disk is unknown; check the \
             disk, then restart"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_full_from_failing_disks() {
        let is_full = |errno: Errno| super::is_full(&errno.into());
        assert!([Errno::NOSPC, Errno::DQUOT, Errno::MFILE, Errno::NFILE].map(is_full) == [true; 4]);
        assert!([Errno::IO, Errno::ROFS, Errno::NOENT].map(is_full) == [false; 3]);
    }

    #[test]
    fn only_transient_errors_lead_to_a_restart() {
        let kinds = |errno: Errno| {
            let at_startup = FatalError::from(ticketing_raftlog::OpenError::Io {
                path: "data".into(),
                action: "write",
                source: errno.into(),
            });
            [disk_error(&errno.into(), "a write").kind, at_startup.kind]
        };
        for errno in [
            Errno::AGAIN,
            Errno::INTR,
            Errno::NOMEM,
            Errno::NOBUFS,
            Errno::NFILE,
        ] {
            assert_eq!(kinds(errno), [Fatal::Transient; 2], "{errno}");
        }
        for errno in [Errno::IO, Errno::TIMEDOUT, Errno::UCLEAN] {
            assert_eq!(kinds(errno), [Fatal::Disk, Fatal::DataDir], "{errno}");
        }
    }
}
