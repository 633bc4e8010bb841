//! Room: on the disk, and among the files that may be open. Running out of it harms nothing, and passes.

use std::io;

use rustix::io::Errno;
use ticketing_raftlog::{Reserve, is_disk_full};

use super::fatal::Fatal;

/// Whether there is no room for a new file now: on the disk, or among the files that may be open.
pub(crate) fn is_full(error: &io::Error) -> bool {
    let has_no_files = matches!(
        Errno::from_io_error(error),
        Some(Errno::MFILE | Errno::NFILE)
    );
    has_no_files || is_disk_full(error)
}

/// Does something that takes room on the disk: when there is none, once more with that of the reserve, which is to be
/// held again behind it. Blocks.
pub(crate) fn with_reserve<T>(
    reserve: &Reserve,
    mut doing: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    match doing() {
        Err(error) if is_disk_full(&error) && reserve.is_held() => {
            reserve.release()?;
            doing()
        }
        done => done,
    }
}

/// Keeps the room for the next attempt. A failure is no news: the disk is full
/// or failing, which whoever called this reports.
pub(crate) fn hold_again(reserve: &Reserve) {
    let _ = reserve.hold();
}

/// Exits if a disk operation failed, because the state on disk is then unknown.
pub(crate) fn fatal_unless(result: io::Result<()>, doing: &str) {
    if let Err(error) = result {
        Fatal::Disk.exit(format_args!(
            "{doing} failed: {error}; what is on the disk is not known any more, so nothing is \
             served from it: check the disk, then start again"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_room_is_told_from_a_failing_disk() {
        let is_full = |errno: Errno| super::is_full(&errno.into());
        assert!([Errno::NOSPC, Errno::DQUOT, Errno::MFILE, Errno::NFILE].map(is_full) == [true; 4]);
        assert!([Errno::IO, Errno::ROFS, Errno::NOENT].map(is_full) == [false; 3]);
    }
}
