//! Reads a single node's data without running the node, so that a cluster can take it over and never drops it.

use std::path::Path;

use ticketing_core::fatal::{Fatal, FatalError};
use ticketing_core::locks::limits::LEASE_S_MAX;
use ticketing_core::replica::SingleState;
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::{ClusterId, DataDir, GROWING};

use super::boot_clock::BootClock;
use super::open::boot_id;

/// [`SingleState::read`] with this machine's clock.
///
/// # Errors
/// `dir` is not a single node's, or that node could not start.
pub fn read_single(dir: &Path) -> Result<Option<SingleState>, FatalError> {
    SingleState::read(&Fs::os(), dir, boot_id(), BootClock::new().now())
}

/// Checks that a fresh member of `cluster` may replace the single node in `dir`. `None` is a cluster that is yet
/// to be created.
///
/// # Errors
/// The node has rooms or live leases that the cluster lacks, or its data is unreadable.
pub fn check_replaceable(dir: &Path, cluster: Option<ClusterId>) -> Result<(), FatalError> {
    let path = dir.display();
    let keep = format!(
        "stop it, and create the cluster with `ticketing cluster init --from {path}`, or from a copy of its \
         own config file to keep its tokens too"
    );
    let (finding, remedy) = match DataDir::successor(&Fs::os(), dir)?.map(|it| it.0) {
        Some(successor) if Some(successor) == cluster => return Ok(()),
        Some(successor) => (
            format!("has moved its locks and rooms to another cluster ({successor})"),
            "use the directory that `ticketing cluster init --from` created".to_owned(),
        ),
        None => match read_single(dir) {
            Ok(Some(it)) if it.rooms > 0 || it.live_leases > 0 => (format!("has {it}"), keep),
            Ok(Some(_)) => return Ok(()),
            Ok(None) => (
                "lost its log in a machine crash, so it may have live leases".to_owned(),
                keep,
            ),
            Err(error) => (format!("may have rooms or live leases ({error})"), keep),
        },
    };
    Err(Fatal::DataDir.error(format_args!(
        "{path}: this host's single node {finding}, and a fresh cluster would lose its visitors and grant its keys \
         again; to keep them, {remedy} {GROWING}; to give them up, wait until they have been unused for \
         {LEASE_S_MAX} s, and move {path} aside"
    )))
}
