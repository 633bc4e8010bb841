//! Removes the acquires of closed connections in slices, so that other clients are served meanwhile.
//!
//! The connection's shard and the key's shard each limit their own work per turn. A waiter that is
//! granted the lock before its removal has an undeliverable reply, which releases the grant.

use std::collections::VecDeque;

use super::connection::{Connection, InFlight};
use super::{ConnectionId, Shard};
use crate::channels::messages::Routed;
use crate::locks::Origin;

#[derive(Default)]
pub(super) struct Disconnects {
    /// Closed connections whose acquires have yet to be routed to their keys' shards.
    closed: VecDeque<(ConnectionId, Connection)>,
    /// The total of their requests in flight.
    unrouted: usize,
    /// The remaining acquires of the first of them, once sorted.
    routing: Option<std::vec::IntoIter<InFlight>>,
    routed_in_turn: usize,
    /// Acquires of this shard's keys.
    to_remove: VecDeque<Origin>,
    removed_in_turn: usize,
}

impl Disconnects {
    /// Returns whether work remains for the next turn.
    pub fn end_turn(&mut self) -> bool {
        (self.routed_in_turn, self.removed_in_turn) = (0, 0);
        !self.closed.is_empty() || !self.to_remove.is_empty()
    }
}

impl Shard {
    pub(super) fn disconnect_all(&mut self, id: ConnectionId, connection: Connection) {
        if connection.in_flight() > 0 {
            self.disconnects.unrouted += connection.in_flight();
            self.disconnects.closed.push_back((id, connection));
            self.advance_disconnects();
        }
    }

    pub(super) fn disconnect(&mut self, origin: Origin) {
        self.disconnects.to_remove.push_back(origin);
        self.remove_disconnected();
    }

    pub(super) fn advance_disconnects(&mut self) {
        self.remove_disconnected();
        while self.may_continue(self.disconnects.routed_in_turn, self.disconnects.unrouted)
            && let Some((id, connection)) = self.disconnects.closed.front()
        {
            let routing = &mut self.disconnects.routing;
            if let Some(acquire) = routing
                .get_or_insert_with(|| connection.acquires().into_iter())
                .next()
            {
                connection.count_finished(acquire);
                if acquire.is_in_service() {
                    self.shedders[usize::from(acquire.shard)].leave_service();
                }
                let origin = id.origin(self.setup.id, acquire.request_id);
                self.disconnects.routed_in_turn += 1;
                self.route(acquire.shard, Routed::Disconnect(origin));
            } else {
                *routing = None;
                self.disconnects.unrouted -= connection.in_flight();
                self.disconnects.closed.pop_front();
            }
        }
    }

    fn remove_disconnected(&mut self) {
        while self.may_continue(
            self.disconnects.removed_in_turn,
            self.disconnects.to_remove.len(),
        ) && let Some(origin) = self.disconnects.to_remove.pop_front()
        {
            self.disconnects.removed_in_turn += 1;
            self.resumption.disconnect(origin);
            self.leadership.disconnect(origin);
            if self.table.disconnect(self.now_ms(), origin) {
                self.expect_resumes(1);
            }
        }
    }

    /// To bound memory, a backlog beyond twice the node's waiter limit is not left for later.
    fn may_continue(&self, done_in_turn: usize, backlog: usize) -> bool {
        let backlog_max = 2 * self.setup.table.waiters_total * self.to_shards.len();
        done_in_turn < self.setup.table.waiters_per_slice || backlog > backlog_max
    }
}
