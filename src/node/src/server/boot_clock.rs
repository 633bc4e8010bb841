//! Reads `CLOCK_BOOTTIME` in a form that every process on this machine agrees on.

use std::{fs, io};

use rustix::time::{ClockId, clock_gettime};
use ticketing_raftlog::BootTime;
use xxhash_rust::xxh3::xxh3_64;

/// The boot clock of the initial time namespace.
#[derive(Clone, Copy, Debug)]
pub(super) struct BootClock {
    id: u64,
    // How far this process's time namespace shifts the clock.
    offset_ns: i128,
}

impl BootClock {
    pub(super) fn new() -> Self {
        let offset_ns = namespace_offset_ns();
        if offset_ns.is_none() {
            tracing::warn!(
                "cannot find this time namespace's offset in /proc/self/timens_offsets, so a \
                 restart renews the leases unless a peer knows their age"
            );
        }
        Self {
            id: offset_ns.map_or(0, |_| xxh3_64(&super::open::boot_id().0)),
            offset_ns: offset_ns.unwrap_or(0),
        }
    }

    pub(super) fn now(self) -> BootTime {
        let now = clock_gettime(ClockId::Boottime);
        let ns = nanoseconds(now.tv_sec, now.tv_nsec) - self.offset_ns;
        BootTime {
            clock_id: self.id,
            ms: u64::try_from(ns / 1_000_000).unwrap_or(0),
        }
    }
}

fn namespace_offset_ns() -> Option<i128> {
    let own = match fs::read_link("/proc/self/ns/time") {
        // The kernel has no time namespaces.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Some(0),
        own => own.ok()?,
    };
    // The file describes the namespace of this process's children, which can be another one.
    if fs::read_link("/proc/self/ns/time_for_children").ok()? != own {
        return None;
    }
    let text = fs::read_to_string("/proc/self/timens_offsets").ok()?;
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("boottime"))?;
    let mut numbers = line.split_whitespace().map(|number| number.parse().ok());
    Some(nanoseconds(numbers.next()??, numbers.next()??))
}

fn nanoseconds(seconds: i64, ns: i64) -> i128 {
    i128::from(seconds) * 1_000_000_000 + i128::from(ns)
}
