//! Blocking disk operations other than appends. Each runs on a background thread.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use ticketing_raftlog::{HardState, HardStateStore, LogIndex, Reserve, Segment, SegmentSpec};

use crate::limits::SPARES_AHEAD_FREE;
use crate::runtime;

use crate::disk::is_full;

pub(super) type Job = Pin<Box<dyn Future<Output = Done>>>;

/// The result of a [`Job`].
pub(super) enum Done {
    /// Every segment is synced.
    AllSynced(io::Result<()>),
    /// Term and vote are on the disk.
    HardState {
        store: HardStateStore,
        state: HardState,
        result: io::Result<()>,
    },
    /// The redundant second copy of the term and vote has been written to the state file.
    SecondSlot {
        store: HardStateStore,
        result: io::Result<()>,
    },
    /// The new upper bound on log indexes is on the disk.
    Ceiling {
        store: HardStateStore,
        ceiling: LogIndex,
        result: io::Result<()>,
    },
    /// The clean shutdown is recorded.
    CleanStop {
        store: HardStateStore,
        result: io::Result<()>,
    },
    /// The next segment was allocated.
    Spare(io::Result<Segment>),
    /// An extra segment was preallocated.
    SpareAhead(io::Result<Segment>),
}

/// Syncs every segment. Memory durability skips syncs while running, so it needs this at shutdown.
pub(super) fn sync_all(segments: Vec<Arc<Segment>>) -> Job {
    Box::pin(async move {
        let result = runtime::blocking(move || {
            segments
                .iter()
                .try_for_each(|segment| segment.file().sync_data())
        })
        .await;
        Done::AllSynced(result)
    })
}

/// Persists the term and vote. The state file keeps two copies; this job writes the first.
pub(super) fn hard_state(mut store: HardStateStore, state: HardState) -> Job {
    Box::pin(async move {
        let (store, result) = runtime::blocking(move || {
            let result = store.write_first(&state);
            (store, result)
        })
        .await;
        Done::HardState {
            store,
            state,
            result,
        }
    })
}

/// Writes the backup copy of term and vote to the state file.
pub(super) fn second_slot(mut store: HardStateStore) -> Job {
    Box::pin(async move {
        let (store, result) = runtime::blocking(move || {
            let result = store.write_second();
            (store, result)
        })
        .await;
        Done::SecondSlot { store, result }
    })
}

/// Persists a higher bound on log indexes. With memory durability it keeps tokens monotonic after a
/// power loss.
pub(super) fn ceiling(mut store: HardStateStore, ceiling: LogIndex) -> Job {
    Box::pin(async move {
        let (store, result) = runtime::blocking(move || {
            let result = store.raise_ceiling(ceiling);
            (store, result)
        })
        .await;
        Done::Ceiling {
            store,
            ceiling,
            result,
        }
    })
}

/// Records a clean shutdown in the state file.
pub(super) fn clean_stop(mut store: HardStateStore) -> Job {
    Box::pin(async move {
        let (store, result) = runtime::blocking(move || {
            let result = store.record_clean_stop();
            (store, result)
        })
        .await;
        Done::CleanStop { store, result }
    })
}

/// Allocates the next log segment.
///
/// If `use_reserve` is set, the segment may use the disk space reserved for snapshots. Otherwise
/// that space is reserved first, so that the segment cannot take it.
pub(super) fn spare(spec: SegmentSpec, reserve: Reserve, use_reserve: bool) -> Job {
    Box::pin(async move {
        let made = runtime::blocking(move || {
            // Delete obsolete segment files first: on a full disk, that may be the only way to get
            // space.
            spec.remove_surplus()?;
            if use_reserve {
                reserve.release()?;
            } else if spec.reuse.is_none() {
                reserve.hold()?;
            }
            let segment = Segment::create(&spec).inspect_err(|_| {
                if use_reserve {
                    // If re-reserving the disk space fails too, report only the segment creation
                    // error.
                    let _ = reserve.hold();
                }
            })?;
            held_unless_full(&reserve).map(|()| segment)
        });
        Done::Spare(made.await)
    })
}

/// Preallocates an extra segment, unless free space is low.
pub(super) fn spare_ahead(spec: SegmentSpec, reserve: Reserve) -> Job {
    Box::pin(async move {
        let made = runtime::blocking(move || {
            let disk = rustix::fs::statvfs(&spec.dir)?;
            let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
            if !can_preallocate(free_bytes, spec.segment_bytes) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            reserve.hold()?;
            Segment::create(&spec)
        });
        Done::SpareAhead(made.await)
    })
}

fn can_preallocate(free_bytes: u64, segment_bytes: u32) -> bool {
    free_bytes >= SPARES_AHEAD_FREE * u64::from(segment_bytes)
}

fn held_unless_full(reserve: &Reserve) -> io::Result<()> {
    match reserve.hold() {
        Err(error) if !is_full(&error) => Err(error),
        _ => Ok(()),
    }
}
