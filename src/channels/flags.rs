//! Process-wide atomic flags and connection counts.

use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, Ordering};

/// Atomic state shared by all executors.
#[derive(Debug, Default)]
pub struct NodeFlags {
    connections: AtomicU32,
    unauthenticated: AtomicU32,
    extended: AtomicU32,
    stop: AtomicBool,
    log_full: AtomicBool,
    listening: AtomicU16,
    port_wanted: AtomicBool,
    port_open: AtomicBool,
    suspended: AtomicBool,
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

    /// Sets the flag read by [`Self::log_full`].
    pub fn set_log_full(&self, full: bool) {
        self.log_full.store(full, Ordering::Release);
    }

    /// Whether acquires must be rejected: this node or a majority is out of disk space, or the
    /// voters' lock states have diverged.
    #[must_use]
    pub fn log_full(&self) -> bool {
        self.log_full.load(Ordering::Acquire)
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

    /// Whether clients must be disconnected because this node may have been replaced.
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

    /// Counts a new, unauthenticated connection. Returns `false` without counting it if either
    /// limit is reached.
    pub fn admit(&self, connections: u32, unauthenticated: u32) -> bool {
        if !increment_below(&self.connections, connections) {
            return false;
        }
        if !increment_below(&self.unauthenticated, unauthenticated) {
            self.connections.fetch_sub(1, Ordering::AcqRel);
            return false;
        }
        true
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

    /// Records the end of a handshake, successful or not.
    pub fn handshake_finished(&self) {
        self.unauthenticated.fetch_sub(1, Ordering::AcqRel);
    }

    /// Records that an admitted connection has closed.
    pub fn connection_closed(&self) {
        self.connections.fetch_sub(1, Ordering::AcqRel);
    }
}

fn increment_below(count: &AtomicU32, limit: u32) -> bool {
    count
        .fetch_update(Ordering::AcqRel, Ordering::Acquire, |count| {
            (count < limit).then_some(count + 1)
        })
        .is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admits_connections_up_to_both_limits() {
        let signals = NodeFlags::default();
        assert!(signals.admit(2, 2));
        assert!(signals.admit(2, 2));
        assert!(
            !signals.admit(2, 2),
            "the connection limit should be enforced"
        );
        signals.connection_closed();
        assert!(
            !signals.admit(2, 2),
            "the unauthenticated connection limit should be enforced"
        );
        signals.handshake_finished();
        assert!(signals.admit(2, 2));
    }
}
