//! Detects outages: periods in which no gateway could have forwarded a visitor's poll.
//!
//! A gateway is known to have worked between the first and the last request on its connection. Any gap between
//! these periods is an outage, even a quick restart of all gateways.

use super::limits::{GATEWAY_SILENCE_MS, GATEWAYS_TRACKED};

#[derive(Debug, Default)]
pub(super) struct Gateways {
    connections: Vec<Connection>,
    /// The last time at which visitors could certainly poll. `None` until a gateway's first request.
    served_until_ms: Option<u64>,
}

#[derive(Debug)]
struct Connection {
    id: u64,
    first_ms: u64,
    last_ms: u64,
}

impl Gateways {
    /// The last time at which visitors could certainly poll. Deadlines of presence are compared with this time
    /// instead of the current one, so no number becomes absent during an outage.
    pub fn served_until_ms(&self) -> u64 {
        self.served_until_ms.unwrap_or(0)
    }

    /// Records a request, and returns whether it ends an outage.
    pub fn record_request(&mut self, now_ms: u64, id: u64) -> bool {
        let is_recent = |at_ms| now_ms <= at_ms + GATEWAY_SILENCE_MS;
        let ends_outage = !self.served_until_ms.is_some_and(is_recent);
        let mut vouches = ends_outage;
        self.connections.retain(|it| is_recent(it.last_ms));
        if let Some(connection) = self.connections.iter_mut().find(|it| it.id == id) {
            connection.last_ms = now_ms;
            vouches |= Some(connection.first_ms) <= self.served_until_ms;
        } else if self.connections.len() < GATEWAYS_TRACKED {
            self.connections.push(Connection {
                id,
                first_ms: now_ms,
                last_ms: now_ms,
            });
        }
        if vouches {
            self.served_until_ms = Some(now_ms);
        }
        ends_outage
    }
}
