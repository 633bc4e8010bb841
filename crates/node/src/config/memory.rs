//! Divides the memory that the process may use among the limits that clients can reach
//! (`docs/guide/sizing.md`).
//!
//! Each cost is a worst case, such as a lock with the longest key during a snapshot. The shares are
//! fixed, because the allocator need not return memory that one kind of record has freed.

use std::fs;
use std::path::Path;

use ticketing_core::locks::TableLimits;
use ticketing_core::shard::ShardLimits;

use super::Limits;
use crate::limits::{
    CONNECTIONS_DEFAULT, CONNECTIONS_MIN, LOCKS_PER_SHARD_DEFAULT, WAITERS_PER_SHARD_DEFAULT,
};

const MIB: u64 = 1 << 20;
/// The idle process, the cache of recent log entries, and the peers' buffers.
const RESERVE_BYTES: u64 = 48 * MIB;
/// A shard's executor, and the requests that it reads in one turn.
const RESERVE_BYTES_PER_SHARD: u64 = 5 * MIB;
/// What the limits get if the reserve leaves less.
const USABLE_BYTES_MIN: u64 = 16 * MIB;

/// A holder, its key, its part of a key set, and its Grant or its copy in a snapshot.
const LOCK_BYTES: u64 = 1_024;
/// A waiting key set or a parked request, and the limits that follow the one on waiters.
const WAITER_BYTES: u64 = 1_280;
/// A connection's task, its buffers, and its socket without data.
const CONNECTION_BYTES: u64 = 12 << 10;
/// A TLS session with a handshake message of the greatest length.
const TLS_BYTES: u64 = 72 << 10;
/// The least `SO_RCVBUF` and `SO_SNDBUF`. The kernel doubles each.
const SOCKET_BUFFER_BYTES_MIN: u64 = 16 << 10;

/// Sixteenths of the usable memory.
const LOCKS_SHARE: u64 = 6;
const WAITERS_SHARE: u64 = 4;
const CONNECTIONS_SHARE: u64 = 5;
const OUTPUT_SHARE: u64 = 1;

/// The least number of parked requests and releases in flight per shard, however low
/// the limit on waiters is set.
const REQUESTS_MIN: usize = 1_024;

/// A node's limits, with the defaults lowered to fit its memory.
#[derive(Clone, Copy, Debug)]
pub struct MemoryBudget {
    /// The lower of the cgroup's limit and the machine's memory, at startup.
    pub limit_bytes: u64,
    /// Whether that is the cgroup's limit, which also counts socket buffers.
    is_cgroup: bool,
    shards: u64,
    has_tls: bool,
    written: Limits,
}

impl MemoryBudget {
    pub(super) fn new(written: Limits, shards: u16, has_tls: bool) -> Self {
        let info = rustix::system::sysinfo();
        let machine_bytes = info.totalram * u64::from(info.mem_unit);
        let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let cgroup_bytes = (written.memory_limit_bytes.map(u64::from))
            .or_else(|| cgroup_limit_bytes(&cgroups, Path::new("/sys/fs/cgroup")))
            .filter(|&bytes| bytes < machine_bytes);
        Self {
            limit_bytes: cgroup_bytes.unwrap_or(machine_bytes),
            is_cgroup: cgroup_bytes.is_some(),
            shards: shards.max(1).into(),
            has_tls,
            written,
        }
    }

    /// The limit on client connections, before the open-files limit is considered.
    #[must_use]
    pub fn connections(&self) -> u32 {
        let fit = self.share_bytes(CONNECTIONS_SHARE) / self.connection_bytes();
        lowered(
            self.written.connections,
            CONNECTIONS_DEFAULT,
            fit.max(CONNECTIONS_MIN.into()),
        )
    }

    #[must_use]
    pub fn locks_per_shard(&self) -> u32 {
        let fit = self.share_bytes(LOCKS_SHARE) / LOCK_BYTES / self.shards;
        lowered(self.written.locks_per_shard, LOCKS_PER_SHARD_DEFAULT, fit)
    }

    #[must_use]
    pub fn waiters_per_shard(&self) -> u32 {
        lowered(
            self.written.waiters_per_shard,
            WAITERS_PER_SHARD_DEFAULT,
            self.waiters_fit(),
        )
    }

    /// The locks that this node can hold as a follower: all that fit, or more if its config says so.
    #[must_use]
    pub fn locks_capacity(&self) -> u64 {
        (self.share_bytes(LOCKS_SHARE) / LOCK_BYTES)
            .max(u64::from(self.locks_per_shard()) * self.shards)
    }

    /// The connections, acquires and locks with which a credential cannot crowd out the others, even if
    /// all its keys are on one shard. The longest key set counts as three waiters.
    pub(super) fn credential_shares(&self) -> [u64; 3] {
        [
            self.connections() / 2,
            self.waiters_per_shard() / 4,
            self.locks_per_shard() / 2,
        ]
        .map(|it| it.max(1).into())
    }

    /// The size of a client socket's buffers. `None` leaves it to the kernel, whose own limit on all
    /// sockets (`tcp_mem`) does not protect a cgroup.
    #[must_use]
    pub fn socket_buffer_bytes(&self) -> Option<usize> {
        let each = self.share_bytes(CONNECTIONS_SHARE) / u64::from(self.connections());
        let spare = each.saturating_sub(self.connection_bytes());
        self.is_cgroup
            .then_some((SOCKET_BUFFER_BYTES_MIN + spare / 4).min(MIB) as usize)
    }

    /// Sets the bounds that depend on memory.
    pub fn scale(&self, table: &mut TableLimits, shard: &mut ShardLimits) {
        table.locks_total = self.locks_per_shard() as usize;
        table.waiters_total = self.waiters_per_shard() as usize;
        let fit = self.waiters_fit().min(WAITERS_PER_SHARD_DEFAULT.into()) as usize;
        let requests = table.waiters_total.max(fit);
        shard.parked = (requests / 4).max(REQUESTS_MIN);
        shard.releases_in_flight = (requests / 8).max(REQUESTS_MIN);
        // Unwritten replies may take twice this limit, and idle tables of requests take it once.
        shard.output_bytes_total = (self.share_bytes(OUTPUT_SHARE) / 3 / self.shards) as usize;
    }

    /// Says why clients could exhaust the memory, if they can.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let defaults = Self {
            written: Limits::default(),
            ..*self
        };
        let raised = [
            ("connections", Self::connections as fn(&Self) -> u32),
            ("locks_per_shard", Self::locks_per_shard),
            ("waiters_per_shard", Self::waiters_per_shard),
        ];
        let raised = raised.iter().filter(|(_, of)| of(self) > of(&defaults));
        let remedies =
            raised.map(|(name, of)| format!(", or lower limits.{name} to {}", of(&defaults)));
        let remedies = String::from_iter(remedies);
        let per_shard = u64::from(self.locks_per_shard()) * LOCK_BYTES
            + u64::from(self.waiters_per_shard()) * WAITER_BYTES;
        let needed = self.reserve_bytes()
            + self.shards * per_shard
            + u64::from(self.connections()) * self.connection_bytes();
        let fewer_shards = if remedies.is_empty() && self.shards > 1 {
            ", or use fewer shards"
        } else {
            ""
        };
        (needed > self.limit_bytes).then(|| {
            format!(
                "clients can make this node use {} MiB, but it may use only {} MiB, so it could be \
                 killed; give it more memory{remedies}{fewer_shards}",
                needed.div_ceil(MIB),
                self.limit_bytes / MIB
            )
        })
    }

    fn reserve_bytes(&self) -> u64 {
        RESERVE_BYTES + RESERVE_BYTES_PER_SHARD * self.shards
    }

    fn share_bytes(&self, sixteenths: u64) -> u64 {
        // A quarter is left for the log's pages and for fragmentation.
        let usable = self.limit_bytes.saturating_sub(self.reserve_bytes()) / 4 * 3;
        usable.max(USABLE_BYTES_MIN) / 16 * sixteenths
    }

    fn waiters_fit(&self) -> u64 {
        self.share_bytes(WAITERS_SHARE) / WAITER_BYTES / self.shards
    }

    fn connection_bytes(&self) -> u64 {
        CONNECTION_BYTES
            + u64::from(self.has_tls) * TLS_BYTES
            + u64::from(self.is_cgroup) * 4 * SOCKET_BUFFER_BYTES_MIN
    }
}

/// The `written` setting, or else its default, lowered to what fits.
pub(super) fn lowered(written: Option<u32>, default: u32, fit: u64) -> u32 {
    written.unwrap_or(fit.min(default.into()) as u32)
}

/// The lowest limit of the process's cgroup and its ancestors, in version 1 or 2. `cgroups` is the text
/// of `/proc/self/cgroup`. In a container the cgroup may be mounted as the root, so levels may be absent.
fn cgroup_limit_bytes(cgroups: &str, root: &Path) -> Option<u64> {
    let mut files = Vec::new();
    for line in cgroups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (controllers, path) = (fields.next()?, fields.next()?);
        for level in Path::new(path.trim_start_matches('/')).ancestors() {
            if controllers.is_empty() {
                files.extend(["memory.max", "memory.high"].map(|it| root.join(level).join(it)));
            } else if controllers.split(',').any(|it| it == "memory") {
                files.push(
                    root.join("memory")
                        .join(level)
                        .join("memory.limit_in_bytes"),
                );
            }
        }
    }
    let read = |file| fs::read_to_string(file).ok()?.trim().parse().ok();
    files.iter().filter_map(read).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(limit_mib: u64, shards: u64, written: Limits) -> MemoryBudget {
        let (limit_bytes, is_cgroup, has_tls) = (limit_mib * MIB, true, true);
        MemoryBudget {
            limit_bytes,
            is_cgroup,
            shards,
            has_tls,
            written,
        }
    }

    #[test]
    fn defaults_fit_and_are_lowered_only_if_needed() {
        for (limit_mib, shards) in [(128, 1), (128, 8), (1_024, 4), (1 << 16, 8), (1 << 16, 64)] {
            assert_eq!(budget(limit_mib, shards, Limits::default()).warning(), None);
        }
        let large = budget(1 << 16, 8, Limits::default());
        assert_eq!(
            [
                large.connections(),
                large.locks_per_shard(),
                large.waiters_per_shard()
            ],
            [
                CONNECTIONS_DEFAULT,
                LOCKS_PER_SHARD_DEFAULT,
                WAITERS_PER_SHARD_DEFAULT
            ]
        );
    }

    #[test]
    fn a_warning_names_the_cause() {
        let written = Limits {
            locks_per_shard: Some(1 << 20),
            connections: Some(10),
            ..Limits::default()
        };
        let warning = budget(128, 2, written).warning().unwrap();
        assert!(
            warning.contains("lower limits.locks_per_shard") && !warning.contains("connections")
        );
        assert!(
            budget(128, 16, Limits::default())
                .warning()
                .unwrap()
                .ends_with("fewer shards")
        );
    }

    #[test]
    fn finds_the_lowest_limit_of_either_cgroup_version() {
        let root = tempfile::tempdir().unwrap();
        for (file, value) in [
            ("slice/memory.max", "300"),
            ("slice/unit/memory.max", "max"),
            ("slice/throttled/memory.high", "200"),
            ("memory/memory.limit_in_bytes", "500"),
        ] {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{value}\n")).unwrap();
        }
        for (cgroups, expected) in [
            ("0::/slice/unit", Some(300)),
            ("0::/slice/throttled", Some(200)),
            ("5:cpu:/slice\n4:memory:/docker/1\n0::/", Some(500)),
            ("0::/other", None),
        ] {
            assert_eq!(
                cgroup_limit_bytes(cgroups, root.path()),
                expected,
                "{cgroups}"
            );
        }
    }
}
