//! Client metrics.

use std::sync::Arc;

use ticketing_protocol::Reply;
use ticketing_protocol::extension::ExtReply;

use crate::error::LinkError;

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
    /// Acquires sent again although an earlier attempt may have taken effect.
    pub resumed: u64,
    /// Cancels sent, including retries.
    pub cancels_sent: u64,
    /// Releases sent, including retries.
    pub releases_sent: u64,
    /// Grants received.
    pub granted: u64,
    /// TimedOut replies.
    pub timed_out: u64,
    /// Held replies.
    pub held: u64,
    /// Busy replies, which mean that the server is overloaded.
    pub overloaded: u64,
    /// Dismissed replies.
    pub dismissed: u64,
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
    /// Acquires that ended with their last attempt unanswered.
    pub abandoned: u64,
    /// Grants released because their call had ended or was sent again.
    pub unwanted_grants: u64,
    /// Sent acquires whose connection closed before the reply.
    pub lost: u64,
    /// Releases and Cancels abandoned because too many were pending, or after 5 s of retries.
    pub releases_dropped: u64,
    /// Non-empty socket reads.
    pub reads: u64,
    /// Batches of requests written.
    pub writes: u64,
    /// Gauge: established connections.
    pub links_up: usize,
    /// Gauge: queued and in-flight requests.
    pub in_flight: usize,
    /// Gauge: in-flight requests whose call had ended or was sent again.
    pub in_flight_abandoned: usize,
    /// Gauge: pending releases and Cancels.
    pub releases_pending: usize,
}

impl Stats {
    pub(crate) fn count(&mut self, reply: ExtReply) {
        let counter = match reply {
            ExtReply::Acquired { .. } => &mut self.granted,
            ExtReply::Held { .. } => &mut self.held,
            ExtReply::Dismissed { .. } => &mut self.dismissed,
            ExtReply::V3(reply) => match reply {
                Reply::Acquired { .. } | Reply::SetAcquired { .. } => &mut self.granted,
                Reply::Released { .. } | Reply::SetReleased { .. } => &mut self.released,
                Reply::NotFound { .. } => &mut self.not_current,
                Reply::TimedOut { .. } => &mut self.timed_out,
                Reply::Busy { .. } => &mut self.overloaded,
                Reply::Moved { .. } => &mut self.moved,
                Reply::Indeterminate { .. } => &mut self.indeterminate,
                Reply::Error { .. } => &mut self.errors,
                Reply::Leader { .. } => return,
            },
            _ => return,
        };
        *counter += 1;
    }
}

/// The status of one connection.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkStatus {
    /// The server's address.
    pub address: Arc<str>,
    /// The server's slot; `None` for a single server, and until the first handshake.
    pub slot: Option<u8>,
    /// Whether this client believes that this server is the leader.
    pub is_leader: bool,
    /// The last error, or `None` while connected.
    pub problem: Option<LinkError>,
}
