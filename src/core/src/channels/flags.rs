//! Process-wide atomic flags and connection counts.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, AtomicU64, AtomicUsize, Ordering};

use ticketing_raftlog::CommandFormat;

use crate::locks::Refusal;
use crate::rooms::Quota;

/// Atomic state shared by all executors.
#[derive(Debug, Default)]
pub struct NodeFlags {
    pub room_quota: Arc<Quota>,
    extended: AtomicU32,
    stop: AtomicBool,
    // 0, or one more than the index of a `Refusal`.
    log_refusal: AtomicUsize,
    // 0 for no limit.
    locks_max: AtomicUsize,
    grants_from_ms: AtomicU64,
    listening: AtomicU16,
    port_wanted: AtomicBool,
    port_open: AtomicBool,
    suspended: AtomicBool,
    may_use_format_2: AtomicBool,
}

impl NodeFlags {
    /// Requests a graceful shutdown. The caller must then wake the executor threads.
    pub fn request_shutdown(&self) {
        self.stop.store(true, Ordering::Release);
    }

    /// Whether a graceful shutdown was requested.
    #[must_use]
    pub fn shutdown_requested(&self) -> bool {
        self.stop.load(Ordering::Acquire)
    }

    /// Sets the value read by [`Self::log_refusal`].
    pub fn set_log_refusal(&self, refusal: Option<Refusal>) {
        let value = refusal.map_or(0, |refusal| refusal as usize + 1);
        self.log_refusal.store(value, Ordering::Release);
    }

    /// Why the log takes no new acquires: this node or a majority is out of disk space, or the
    /// voters' lock states have diverged.
    #[must_use]
    pub fn log_refusal(&self) -> Option<Refusal> {
        let index = self.log_refusal.load(Ordering::Acquire).checked_sub(1)?;
        Some(Refusal::ALL[index])
    }

    /// Sets the value read by [`Self::locks_max`].
    pub fn set_locks_max(&self, locks: Option<usize>) {
        self.locks_max.store(locks.unwrap_or(0), Ordering::Relaxed);
    }

    /// The most locks that every voter has the memory for.
    #[must_use]
    pub fn locks_max(&self) -> usize {
        match self.locks_max.load(Ordering::Relaxed) {
            0 => usize::MAX,
            locks => locks,
        }
    }

    /// Sets the value read by [`Self::usable_format`].
    pub fn set_usable_format(&self, format: CommandFormat) {
        let is_allowed = format >= CommandFormat::V2;
        self.may_use_format_2.store(is_allowed, Ordering::Release);
    }

    /// The newest format of commands that every member can read.
    #[must_use]
    pub fn usable_format(&self) -> CommandFormat {
        match self.may_use_format_2.load(Ordering::Acquire) {
            true => CommandFormat::V2,
            false => CommandFormat::V1,
        }
    }

    /// Sets the value read by [`Self::grants_from_ms`]. Call it before the node becomes the leader.
    pub fn set_grants_from_ms(&self, at_ms: u64) {
        self.grants_from_ms.store(at_ms, Ordering::Release);
    }

    /// When the leases of a dropped write have ended, on the process clock. No key may be granted earlier.
    #[must_use]
    pub fn grants_from_ms(&self) -> u64 {
        self.grants_from_ms.load(Ordering::Acquire)
    }

    /// Requests the main thread to claim the client port, because this node can now serve or
    /// redirect clients.
    pub fn want_port(&self) {
        self.port_wanted.store(true, Ordering::Release);
    }

    /// Whether the main thread has been requested to open the client port.
    #[must_use]
    pub fn port_wanted(&self) -> bool {
        self.port_wanted.load(Ordering::Acquire)
    }

    /// Records that the client port is claimed. The caller must then wake the shards.
    pub fn open_port(&self) {
        self.port_open.store(true, Ordering::Release);
    }

    /// Whether the shards may listen. Used only in cluster mode.
    #[must_use]
    pub fn port_open(&self) -> bool {
        self.port_open.load(Ordering::Acquire)
    }

    /// Sets the flag read by [`Self::suspended`].
    pub fn set_suspended(&self, suspended: bool) {
        self.suspended.store(suspended, Ordering::Release);
    }

    /// Whether clients must be disconnected because a peer reports that this node was replaced.
    #[must_use]
    pub fn suspended(&self) -> bool {
        self.suspended.load(Ordering::Acquire)
    }

    /// Records that one more shard is listening.
    pub fn shard_listens(&self) {
        self.listening.fetch_add(1, Ordering::AcqRel);
    }

    /// The number of listening shards.
    #[must_use]
    pub fn shards_listening(&self) -> u16 {
        self.listening.load(Ordering::Acquire)
    }

    /// Records that a connection has sent Hello.
    pub fn extended_opened(&self) {
        self.extended.fetch_add(1, Ordering::AcqRel);
    }

    /// Records that an extended connection has closed.
    pub fn extended_closed(&self) {
        self.extended.fetch_sub(1, Ordering::AcqRel);
    }

    /// Whether any shard has an extended connection.
    #[must_use]
    pub fn has_extended_clients(&self) -> bool {
        self.extended.load(Ordering::Acquire) > 0
    }
}
