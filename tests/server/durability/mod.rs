//! Acknowledged state survives crashes, compaction and full disks.

mod crash;
mod disk_errors;
mod dropped_writes;
mod full_disk;
mod scrub;
mod slow_cleanup;
mod snapshots;
