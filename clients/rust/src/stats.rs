//! Client metrics.

use std::sync::Arc;

use crate::error::LinkError;
use crate::link::counters::Counters;

/// A snapshot of a client's counters and gauges.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stats {
    /// Connections that completed their handshake.
    pub connected: u64,
    /// Established connections that closed.
    pub disconnected: u64,
    /// Connections that were dropped because the server broke the protocol.
    pub protocol_errors: u64,
    /// Handshakes that failed authentication or reached an unexpected server.
    pub refused: u64,
    /// Acquires sent, including retries.
    pub acquires_sent: u64,
    /// Releases sent, including retries.
    pub releases_sent: u64,
    /// Grants received.
    pub granted: u64,
    /// TimedOut replies.
    pub timed_out: u64,
    /// Busy replies.
    pub busy: u64,
    /// Redirects to the leader.
    pub moved: u64,
    /// Indeterminate replies.
    pub indeterminate: u64,
    /// Error replies.
    pub errors: u64,
    /// Successful releases.
    pub released: u64,
    /// Releases whose token was not current.
    pub not_current: u64,
    /// Acquires whose future was dropped before completion.
    pub cancelled: u64,
    /// Sent requests that were canceled or timed out.
    pub abandoned: u64,
    /// Grants released because their call was canceled or timed out.
    pub unwanted_grants: u64,
    /// Sent acquires whose connection closed before the reply.
    pub lost: u64,
    /// Releases abandoned because too many were pending, or after 5 s of retries.
    pub releases_dropped: u64,
    /// Non-empty socket reads.
    pub reads: u64,
    /// Batches of requests written.
    pub writes: u64,
    /// Gauge: established connections.
    pub links_up: usize,
    /// Gauge: queued and in-flight requests.
    pub in_flight: usize,
    /// Gauge: in-flight requests whose call was canceled or timed out.
    pub in_flight_abandoned: usize,
    /// Gauge: pending releases.
    pub releases_pending: usize,
}

impl Stats {
    pub(crate) fn add(&mut self, from: &Counters) {
        self.connected += from.connected;
        self.disconnected += from.disconnected;
        self.protocol_errors += from.protocol_errors;
        self.refused += from.refused;
        self.acquires_sent += from.acquires_sent;
        self.releases_sent += from.releases_sent;
        self.granted += from.granted;
        self.timed_out += from.timed_out;
        self.busy += from.busy;
        self.moved += from.moved;
        self.indeterminate += from.indeterminate;
        self.errors += from.errors;
        self.released += from.released;
        self.not_current += from.not_current;
        self.cancelled += from.cancelled;
        self.abandoned += from.abandoned;
        self.unwanted_grants += from.unwanted_grants;
        self.lost += from.lost;
        self.reads += from.reads;
        self.writes += from.writes;
    }
}

/// The status of one connection.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkStatus {
    /// The server's address.
    pub address: Arc<str>,
    /// The server's position in the cluster's address list; `None` for a single server.
    pub slot: Option<u8>,
    /// Whether this client believes that this server is the leader.
    pub is_leader: bool,
    /// The last error, or `None` while connected.
    pub problem: Option<LinkError>,
}
