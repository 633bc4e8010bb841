//! Divides the memory that the process may use among the limits that clients can reach
//! (`docs/reference/resources.md`).
//!
//! Each cost is a worst case, such as a lock with the longest key during a snapshot. The shares are
//! fixed, because the allocator need not return memory that one kind of record has freed.

use std::fs;
use std::path::Path;

use rustix::process::{Resource, getrlimit};
use ticketing_core::limits::{
    DISPATCH_BACKLOG_BYTES, PEER_INPUT_BYTES, PEER_OUTPUT_BYTES, RECENT_BYTES,
};
use ticketing_core::locks::TableLimits;
use ticketing_core::peers::Setting;
use ticketing_core::rooms::limits::{NUMBER_BYTES, NUMBERS_MAX, NUMBERS_PER_QUEUED_REQUEST};
use ticketing_core::shard::ShardLimits;
use ticketing_raftlog::limits::{MAX_UNPERSISTED_BYTES, MAX_VOTERS};

use super::Limits;
use crate::limits::{
    CONNECTIONS_DEFAULT, CONNECTIONS_MIN, LOCK_BYTES, LOCKS_PER_SHARD_DEFAULT, RING_DEPTH,
    RING_DEPTH_LARGE, WAITER_BYTES, WAITERS_PER_SHARD_DEFAULT, WINDOW_KEY_BYTES, WINDOW_KEYS,
    connections_within,
};

const MIB: u64 = 1 << 20;
/// The idle process, with the buffers for one batch and one frame per peer.
const PROCESS_BYTES: u64 = 12 * MIB;
/// The process, and log entries on their way between the peers, the disk and the shards.
const RESERVE_BYTES: u64 = PROCESS_BYTES
    + MAX_UNPERSISTED_BYTES
    + (RECENT_BYTES
        + DISPATCH_BACKLOG_BYTES
        + PEER_INPUT_BYTES
        + (MAX_VOTERS - 1) * PEER_OUTPUT_BYTES) as u64;
/// A shard's executor, its channels, and the bytes of one read with their immediate replies.
const RESERVE_BYTES_PER_SHARD: u64 = MIB + WINDOWS_BYTES_PER_SHARD;
/// The windows get this in addition to their share, so that a small node still forwards in batches.
const WINDOWS_BYTES_PER_SHARD: u64 = MIB;
/// The least unit of the usable memory, for each shard. It has space for 384 locks and 170 waiters.
const UNIT_BYTES_MIN: u64 = 64 << 10;
/// With less memory for each executor, deep io_uring rings would take over 3% of it.
const DEEP_RINGS_BYTES_MIN: u64 = 48 * MIB;

/// A connection's task, its buffers, and its socket without data.
const CONNECTION_BYTES: u64 = 12 << 10;
/// A TLS session with a handshake message of the greatest length.
const TLS_BYTES: u64 = 72 << 10;
/// The least `SO_RCVBUF` and `SO_SNDBUF`. The kernel doubles each.
const SOCKET_BUFFER_BYTES_MIN: u64 = 16 << 10;

/// The usable memory is divided into equal units, of which each limit gets this many.
const LOCKS_SHARE: u64 = 6;
const WAITERS_SHARE: u64 = 4;
const CONNECTIONS_SHARE: u64 = 4;
const WINDOWS_SHARE: u64 = 1;
const OUTPUT_SHARE: u64 = 1;
/// Only up to the memory for [`NUMBERS_MAX`].
const ROOMS_SHARE: u64 = 1;

/// A node's limits, with the defaults lowered to fit its memory.
#[derive(Clone, Copy, Debug)]
pub struct MemoryBudget {
    /// The lower of the cgroup's limit and the machine's memory, at startup.
    pub limit_bytes: u64,
    /// Whether that is the cgroup's limit, which also counts socket buffers.
    is_cgroup: bool,
    shards: u64,
    has_tls: bool,
    /// The hard limit, to which startup raises the soft one.
    open_files: Option<u64>,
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
            open_files: getrlimit(Resource::Nofile).maximum,
            written,
        }
    }

    /// The limit on client connections.
    #[must_use]
    pub fn connections(&self) -> u32 {
        let fit = connections_within(self.open_files, self.shards as usize + 1).max(1);
        lowered(
            self.written.connections,
            self.connections_by_memory(),
            fit.into(),
        )
    }

    /// That limit, before the open-files limit is considered.
    fn connections_by_memory(&self) -> u32 {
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

    /// The limits as members with different shard counts can compare them. Each comes with its setting's
    /// name, and a suffix that describes the total.
    pub(super) fn totals(&self) -> [(&'static str, &'static str, Setting); 3] {
        let total = |written: Option<u32>, each: u32, step: u64, capacity: u64| Setting::Total {
            value: u64::from(each) * step,
            step,
            capacity: written.is_none().then_some(capacity),
        };
        let Self {
            written, shards, ..
        } = *self;
        let (fit, waiters_fit) = (self.connections_by_memory(), self.waiters_fit() * shards);
        let connections = total(written.connections, fit, 1, fit.into());
        let locks = total(
            written.locks_per_shard,
            self.locks_per_shard(),
            shards,
            self.locks_capacity(),
        );
        let waiters = total(
            written.waiters_per_shard,
            self.waiters_per_shard(),
            shards,
            waiters_fit,
        );
        [
            ("limits.connections", "", connections),
            ("limits.locks_per_shard", " times shards", locks),
            ("limits.waiters_per_shard", " times shards", waiters),
        ]
    }

    /// The limit on the numbers of all waiting rooms.
    #[must_use]
    pub fn room_numbers(&self) -> u64 {
        self.room_numbers_fit().min(self.written.room_numbers)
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
        let windows_bytes = self.share_bytes(WINDOWS_SHARE) + WINDOWS_BYTES_PER_SHARD * self.shards;
        let window_keys = (windows_bytes / self.windows_bytes(1)) as usize;
        let window_keys = window_keys.clamp(*WINDOW_KEYS.start(), *WINDOW_KEYS.end());
        shard.scale(table, table.waiters_total.max(fit), window_keys);
        shard.rooms.numbers = self.room_numbers();
        let queued =
            self.room_numbers_fit().min(NUMBERS_MAX) / NUMBERS_PER_QUEUED_REQUEST / self.shards;
        shard.rooms.queued_requests = shard.rooms.queued_requests.min(queued as usize);
        // Unwritten replies may take twice this limit, and idle tables of requests take it once.
        shard.output_bytes_total = (self.share_bytes(OUTPUT_SHARE) / 3 / self.shards) as usize;
    }

    /// The deepest io_uring rings that the shards can afford, in entries. A cgroup is charged for them.
    #[must_use]
    pub fn ring_depth_max(&self) -> usize {
        match self.limit_bytes >= DEEP_RINGS_BYTES_MIN * (self.shards + 1) {
            true => RING_DEPTH_LARGE,
            false => RING_DEPTH,
        }
    }

    /// Checks that clients cannot exhaust the memory.
    ///
    /// # Errors
    /// The shards or the configured limits do not fit, even with the lowest defaults.
    pub fn check(&self) -> Result<(), String> {
        if self.fits() {
            return Ok(());
        }
        let defaults = Self {
            written: Limits::default(),
            ..*self
        };
        let mut remedies = Vec::new();
        let defaults = match defaults.shards_that_fit().map(u64::from) {
            Some(shards) if shards < self.shards => {
                remedies.push(format!("shards to {shards}"));
                Self { shards, ..defaults }
            }
            _ => defaults,
        };
        for (name, written, fit) in [
            (
                "connections",
                self.written.connections,
                defaults.connections(),
            ),
            (
                "locks_per_shard",
                self.written.locks_per_shard,
                defaults.locks_per_shard(),
            ),
            (
                "waiters_per_shard",
                self.written.waiters_per_shard,
                defaults.waiters_per_shard(),
            ),
        ] {
            if written > Some(fit) && defaults.fits() {
                remedies.push(format!("limits.{name} to {fit}"));
            }
        }
        Err(format!(
            "this configuration needs {} MiB of memory under the worst client load, but {} {} MiB; \
             give the node more memory{}{}",
            self.needed_bytes(self.unit_bytes_min()).div_ceil(MIB),
            if self.is_cgroup {
                "the cgroup allows"
            } else {
                "the machine has"
            },
            self.limit_bytes / MIB,
            if remedies.is_empty() {
                ""
            } else {
                ", or lower "
            },
            remedies.join(" and "),
        ))
    }

    /// The most shards that fit, up to this budget's number.
    pub(super) fn shards_that_fit(&self) -> Option<u16> {
        (1..=self.shards)
            .rfind(|&shards| Self { shards, ..*self }.fits())
            .map(|it| it as u16)
    }

    fn fits(&self) -> bool {
        self.needed_bytes(self.unit_bytes_min()) <= self.limit_bytes
    }

    fn unit_bytes_min(&self) -> u64 {
        UNIT_BYTES_MIN * self.shards
    }

    /// The worst case with shares of this size. A setting or a minimum can exceed its share.
    fn needed_bytes(&self, unit_bytes: u64) -> u64 {
        let on_all_shards = |written: Option<u32>| u64::from(written.unwrap_or(0)) * self.shards;
        let connections = u64::from(self.written.connections.unwrap_or(CONNECTIONS_MIN));
        let parts = [
            (
                LOCKS_SHARE,
                on_all_shards(self.written.locks_per_shard) * LOCK_BYTES,
            ),
            (
                WAITERS_SHARE,
                on_all_shards(self.written.waiters_per_shard) * WAITER_BYTES,
            ),
            (CONNECTIONS_SHARE, connections * self.connection_bytes()),
            (
                WINDOWS_SHARE,
                self.windows_bytes(*WINDOW_KEYS.start())
                    .saturating_sub(WINDOWS_BYTES_PER_SHARD * self.shards),
            ),
            (OUTPUT_SHARE, 0),
            (
                0,
                (ROOMS_SHARE * unit_bytes).min(NUMBERS_MAX * NUMBER_BYTES),
            ),
        ];
        let parts = parts.map(|(share, least)| least.max(share * unit_bytes));
        // A quarter is left for the log's pages and for fragmentation.
        RESERVE_BYTES + RESERVE_BYTES_PER_SHARD * self.shards + parts.iter().sum::<u64>() * 4 / 3
    }

    /// Bisects for the largest shares that fit, so that the defaults make way for a raised setting.
    fn share_bytes(&self, units: u64) -> u64 {
        let (mut low, mut high) = (self.unit_bytes_min(), self.limit_bytes);
        while low + 1 < high {
            let middle = low.midpoint(high);
            match self.needed_bytes(middle) <= self.limit_bytes {
                true => low = middle,
                false => high = middle,
            }
        }
        low * units
    }

    fn windows_bytes(&self, window_keys: usize) -> u64 {
        self.shards * self.shards * window_keys as u64 * WINDOW_KEY_BYTES
    }

    fn room_numbers_fit(&self) -> u64 {
        self.share_bytes(ROOMS_SHARE) / NUMBER_BYTES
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
mod tests;
