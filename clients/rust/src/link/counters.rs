//! Per-connection counters. They need no atomics, because the request table's lock protects them.

use ticketing_protocol::Reply;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counters {
    pub(crate) connected: u64,
    pub(crate) disconnected: u64,
    pub(crate) protocol_errors: u64,
    pub(crate) refused: u64,
    pub(crate) acquires_sent: u64,
    pub(crate) releases_sent: u64,
    pub(crate) granted: u64,
    pub(crate) timed_out: u64,
    pub(crate) busy: u64,
    pub(crate) moved: u64,
    pub(crate) indeterminate: u64,
    pub(crate) errors: u64,
    pub(crate) released: u64,
    pub(crate) not_current: u64,
    pub(crate) cancelled: u64,
    pub(crate) abandoned: u64,
    pub(crate) unwanted_grants: u64,
    pub(crate) lost: u64,
    pub(crate) reads: u64,
    pub(crate) writes: u64,
}

impl Counters {
    pub(crate) fn count(&mut self, reply: &Reply) {
        let counter = match reply {
            Reply::Acquired { .. } | Reply::SetAcquired { .. } => &mut self.granted,
            Reply::Released { .. } | Reply::SetReleased { .. } => &mut self.released,
            Reply::NotFound { .. } => &mut self.not_current,
            Reply::TimedOut { .. } => &mut self.timed_out,
            Reply::Busy { .. } => &mut self.busy,
            Reply::Moved { .. } => &mut self.moved,
            Reply::Indeterminate { .. } => &mut self.indeterminate,
            Reply::Error { .. } => &mut self.errors,
            Reply::Leader { .. } => return,
        };
        *counter += 1;
    }
}
