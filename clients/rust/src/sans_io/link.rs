//! Links: reconnects, heartbeats and leader tracking.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ticketing_protocol::SLOT_UNKNOWN;
use ticketing_protocol::extension::Topology;
use ticketing_protocol::limits::VOTERS_MAX;

use super::backoff::{Reconnect, jittered};
use super::call::{ReadyQueue, Stage};
use super::{CallId, Core, Event, IdMap, Keys, Mode, NEVER, Time};
use crate::LinkStatus;
use crate::error::{LinkError, Unknown};
use crate::limits::{CATCH_UP_INTERVAL, FLOOD_TAIL, PING_INTERVAL, RECONNECT_MAX, RECONNECT_MIN};

/// How long a replaced leader has to reply to an acquire that may not be resumed.
const OLD_LEADER_GRACE: Duration = Duration::from_millis(250);

/// The successive connections to one address.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) address: Arc<str>,
    pub(super) state: State,
    /// The slot from the last successful handshake.
    pub(super) slot: Option<u8>,
    /// The last topology that this server sent.
    pub(super) topology: Topology,
    /// Whether another node has taken over this server's slot.
    pub(super) is_replaced: bool,
    /// False if other links do its job. A seed then redials slowly, and any other link closes.
    pub(super) is_wanted: bool,
    /// Whether the server owes a Pong, although no request may be outstanding.
    pub(super) is_probed: bool,
    /// Every unanswered request by request id, even if its call has ended or moved on.
    pub(super) requests: IdMap<Request>,
    pub(super) ready_cancels: ReadyQueue,
    /// Whether to send Hello (while negotiating) or Ping (while up).
    pub(super) is_control_due: bool,
    /// The start of an incomplete frame.
    pub(super) partial: Vec<u8>,
    /// The last term that this server announced.
    pub(super) term: u64,
    pub(super) sent_at: Time,
    /// The start of the silence timeout. It restarts whenever bytes arrive, and when a request is
    /// sent while no other is outstanding.
    pub(super) silent_since: Time,
    /// Until this time, unread replies may have arrived.
    pub(super) behind_until: Time,
    pub(super) backoff: Reconnect,
    pinged_at: Time,
    pub(super) problem: LinkError,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// A discovered link that is free for another address.
    Unused,
    /// `urgent_at` replaces `retry_at` while acquires are pending.
    Down {
        retry_at: Time,
        urgent_at: Time,
    },
    Connecting,
    /// Awaiting the reply to Hello.
    Negotiating,
    Up {
        since: Time,
    },
}

/// One attempt of a call.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) call: CallId,
    pub(super) attempt: u32,
    /// [`Core::notices`] at the time of sending.
    pub(super) notices: u64,
    pub(super) sent: Sent,
}

#[derive(Debug)]
pub(super) enum Sent {
    /// `valid_until` is the send time plus the lease.
    Acquire {
        keys: Keys,
        valid_until: Time,
    },
    Release {
        is_set: bool,
    },
    Cancel,
    Room,
}

impl Link {
    pub(super) fn new(address: &Arc<str>) -> Self {
        Self {
            address: Arc::clone(address),
            state: State::Connecting,
            slot: None,
            topology: Topology::default(),
            is_replaced: false,
            is_wanted: true,
            is_probed: false,
            requests: IdMap::default(),
            ready_cancels: BTreeSet::new(),
            is_control_due: false,
            partial: Vec::new(),
            term: 0,
            sent_at: Time::ZERO,
            silent_since: Time::ZERO,
            behind_until: Time::ZERO,
            backoff: Reconnect::new(),
            pinged_at: Time::ZERO,
            problem: LinkError::Connecting {
                address: Arc::clone(address),
            },
        }
    }

    pub(super) fn serves(&self, slot: u8) -> bool {
        self.slot == Some(slot) && !self.is_replaced
    }

    pub(super) fn awaits_reply(&self) -> bool {
        self.is_probed || !self.requests.is_empty()
    }

    pub(super) fn is_up(&self) -> bool {
        matches!(self.state, State::Up { .. })
    }
}

impl Core {
    /// Reports that the handshake requested by [`Event::Connect`] succeeded. `slot` is from the
    /// server's hello.
    pub fn connected(&mut self, now: Time, index: usize, slot: u8) {
        let address = self.address(index);
        let link = &mut self.links[index];
        if link.state != State::Connecting {
            return;
        }
        link.problem = LinkError::Connecting { address };
        link.state = State::Negotiating;
        link.slot = (self.config.mode == Mode::Cluster && slot < VOTERS_MAX).then_some(slot);
        link.is_control_due = true;
        link.silent_since = now;
        if !self.is_extended() {
            self.link_up(now, index);
        }
    }

    /// Reports that a connection or connection attempt failed. Ignored if the link is down.
    pub fn disconnected(&mut self, now: Time, index: usize, reason: LinkError) {
        let link = &mut self.links[index];
        let was_up = link.is_up();
        match link.state {
            State::Unused | State::Down { .. } => return,
            State::Up { since } if now >= since + RECONNECT_MAX => link.backoff.reset(),
            _ => {}
        }
        let random = self.rng.u64(..);
        let (pause, urgent_pause) = if reason.is_refusal() {
            let pause = link.backoff.refused_pause(random);
            (pause, pause)
        } else {
            (link.backoff.pause(random), jittered(RECONNECT_MIN, random))
        };
        link.state = State::Down {
            retry_at: now + pause,
            urgent_at: now + urgent_pause,
        };
        link.requests.clear();
        link.partial.clear();
        link.is_probed = false;
        link.is_control_due = false;
        link.problem = reason.clone();
        self.stats.refused += u64::from(reason.is_refusal());
        self.stats.protocol_errors += u64::from(matches!(reason, LinkError::Protocol { .. }));
        if was_up {
            self.fail_over(index, &reason);
        } else if self.is_refused() {
            for id in self.select(|call| call.is_acquire()) {
                self.give_up(id, Unknown::NoReply);
            }
        }
        self.events.push_back(Event::Down(index, reason));
        self.discover(now);
    }

    /// Reports that the driver could neither ping nor read for `duration`, which therefore does not
    /// count as the servers' silence.
    pub fn stalled(&mut self, now: Time, duration: Time) {
        for link in &mut self.links {
            link.silent_since = now.min(link.silent_since + duration);
        }
    }

    /// Reports that a link has, or may have, bytes that the driver has not read yet. They are not
    /// silence, and they postpone the deadlines of the calls that await a reply on that link.
    pub fn behind(&mut self, now: Time, index: usize) {
        let link = &mut self.links[index];
        link.silent_since = link.silent_since.max(now);
        link.behind_until = link.behind_until.max(now + CATCH_UP_INTERVAL);
    }

    /// Reports a read so large that more replies may be on their way from the server's buffers. That
    /// postpones deadlines as [`Core::behind`] does.
    pub fn flooded(&mut self, now: Time, index: usize) {
        self.links[index].behind_until = now + FLOOD_TAIL;
    }

    /// The status of each configured link, and then of each discovered one.
    pub fn links(&self) -> Vec<LinkStatus> {
        let status = |link: &Link| LinkStatus {
            address: Arc::clone(&link.address),
            slot: link.slot,
            is_leader: self.leader.is_some_and(|slot| link.serves(slot)),
            problem: (!link.is_up()).then(|| link.problem.clone()),
        };
        self.links
            .iter()
            .filter(|link| link.state != State::Unused)
            .map(status)
            .collect()
    }

    /// The fencing domain of the server that takes requests now.
    pub(crate) fn cluster_id(&self) -> Option<[u8; 16]> {
        Some(self.links[self.route()?].topology.cluster_id)
    }

    /// The link that takes requests now. Using one link at a time batches writes and preserves
    /// their order (`docs/adr/0014-fewer-writes.md`).
    pub(crate) fn route(&self) -> Option<usize> {
        let others = (self.fallback..self.links.len()).chain(0..self.fallback);
        let mut candidates = self
            .leader
            .and_then(|slot| self.link_of(slot))
            .into_iter()
            .chain(others);
        candidates.find(|&index| self.links[index].is_up())
    }

    /// Whether every server rejects this client.
    pub(crate) fn is_refused(&self) -> bool {
        self.links
            .iter()
            .all(|link| link.state == State::Unused || link.problem.is_refusal())
    }

    /// Why no request can reach the leader now, if none can.
    pub(crate) fn leader_problem(&self) -> Option<LinkError> {
        match (self.route(), self.leader) {
            (None, _) => Some(self.problem()),
            _ if self.is_leaderless => Some(LinkError::NoLeader),
            (_, None) if self.config.mode == Mode::Cluster => Some(LinkError::NoLeader),
            _ => self.unreachable_leader(),
        }
    }

    /// Why a request could not be sent.
    pub(crate) fn problem(&self) -> LinkError {
        match self.route() {
            _ if self.is_closed() => LinkError::Closed {
                address: self.address(0),
            },
            Some(index) => self
                .unreachable_leader()
                .unwrap_or_else(|| LinkError::Stalled {
                    address: self.address(index),
                }),
            None => {
                let leader = self
                    .leader
                    .and_then(|slot| self.links.iter().find(|it| it.serves(slot)));
                let mut used = self.links.iter().filter(|it| it.state != State::Unused);
                let refused = used.find(|it| it.problem.is_refusal());
                refused.or(leader).unwrap_or(&self.links[0]).problem.clone()
            }
        }
    }

    pub(crate) fn address(&self, index: usize) -> Arc<str> {
        Arc::clone(&self.links[index].address)
    }

    pub(super) fn link_up(&mut self, now: Time, index: usize) {
        // Stay on the current link, because requests on a new one could overtake earlier ones.
        self.fallback = self.route().unwrap_or(index);
        self.links[index].state = State::Up { since: now };
        self.links[index].is_control_due = false;
        self.stats.connected += 1;
        self.events.push_back(Event::Up(index));
    }

    pub(super) fn link_timeout(&self, index: usize) -> Time {
        let link = &self.links[index];
        let dead_at = || {
            link.silent_since
                .saturating_add(self.config.silence_timeout)
        };
        match link.state {
            State::Unused => NEVER,
            _ if self.is_drained(index) => Time::ZERO,
            State::Down { urgent_at, .. }
                if self.acquires + self.room_calls > 0 && link.is_wanted =>
            {
                urgent_at
            }
            State::Down { retry_at, .. } => retry_at,
            State::Negotiating => dead_at(),
            State::Up { .. } if self.is_extended() && link.awaits_reply() => {
                let quiet_since = link.sent_at.min(link.silent_since).max(link.pinged_at);
                dead_at().min(quiet_since + PING_INTERVAL)
            }
            State::Connecting | State::Up { .. } => NEVER,
        }
    }

    pub(super) fn handle_link_timeout(&mut self, now: Time, index: usize) {
        if now < self.link_timeout(index) {
            return;
        }
        let address = self.address(index);
        if self.is_drained(index) {
            return self.disconnected(now, index, LinkError::Closed { address });
        }
        let link = &mut self.links[index];
        if let State::Down { .. } = link.state {
            link.state = State::Connecting;
            return self.events.push_back(Event::Connect(index, address));
        }
        let (since, silence) = (link.silent_since, now.saturating_sub(link.silent_since));
        (link.is_control_due, link.pinged_at) = (true, now);
        if silence >= 2 * PING_INTERVAL && !link.requests.is_empty() {
            self.probe_idle_links(now, since);
        }
        if silence >= self.config.silence_timeout {
            self.disconnected(now, index, LinkError::Silent { address });
        }
    }

    /// The cause of one link's silence, such as a NAT that forgot it, may affect the others. They
    /// share its deadline, but get at least half the timeout to reply.
    fn probe_idle_links(&mut self, now: Time, silent_since: Time) {
        let since = silent_since.max(now.saturating_sub(self.config.silence_timeout / 2));
        for link in self
            .links
            .iter_mut()
            .filter(|it| it.is_up() && !it.awaits_reply())
        {
            (link.is_probed, link.is_control_due, link.pinged_at) = (true, true, now);
            link.silent_since = link.silent_since.max(since);
        }
    }

    /// Handles the term and slot of a leader notice or a reply to Hello.
    pub(super) fn on_notice(&mut self, now: Time, from: usize, term: u64, slot: u8) {
        self.links[from].term = term;
        self.discover(now);
        if term < self.term {
            return;
        }
        if self.config.mode == Mode::Cluster {
            self.on_leader_hint(from, slot);
            if slot == SLOT_UNKNOWN {
                // The election may fail, and there is no leader to resume at yet.
                return;
            }
        }
        if term > self.term {
            self.term = term;
            self.fallback = self.link_of(slot).unwrap_or(from);
            self.leave_old_leaders(now, from, slot);
        }
        self.notices += 1;
        self.is_leaderless = false;
        for id in self.select(|call| matches!(call.stage, Stage::Paused { .. })) {
            self.call(id).pauses = 0;
            self.set_stage(id, Stage::Ready);
        }
    }

    /// Follows a server's opinion of the leader, unless the client has better information.
    pub(super) fn on_leader_hint(&mut self, from: usize, slot: u8) {
        let hint = (slot != SLOT_UNKNOWN).then_some(slot);
        let is_current = hint.is_some() && self.links[from].term >= self.term;
        if is_current
            || self
                .leader
                .is_some_and(|slot| self.links[from].serves(slot))
        {
            self.leader = hint;
        }
    }

    fn leave_old_leaders(&mut self, now: Time, from: usize, slot: u8) {
        let leads = |core: &Self, link: usize| match core.config.mode {
            Mode::Single => link == from,
            Mode::Cluster => core.links[link].serves(slot),
        };
        for id in self.select(|_| true) {
            match self.calls[&id].stage {
                Stage::ReadyOn(_) => self.set_stage(id, Stage::Ready),
                Stage::Sent {
                    link,
                    term,
                    lost_at: NEVER,
                } if !leads(self, link) && term < self.term => {
                    if self.may_repeat(id) {
                        self.call(id).pauses = 0;
                        self.lose_attempt(id, Unknown::LeaderChanged);
                    } else {
                        let lost_at = now + OLD_LEADER_GRACE;
                        self.set_stage(
                            id,
                            Stage::Sent {
                                link,
                                term,
                                lost_at,
                            },
                        );
                    }
                }
                _ => {}
            }
        }
    }

    fn fail_over(&mut self, index: usize, reason: &LinkError) {
        self.stats.disconnected += 1;
        if self.route().is_none() {
            // Servers that lost their state come back with lower terms.
            self.term = 0;
            for link in self
                .links
                .iter_mut()
                .filter(|it| it.state != State::Negotiating)
            {
                link.topology.addresses.clear();
            }
        }
        while let Some(&(_, id)) = self.links[index].ready_cancels.first() {
            self.set_stage(id, Stage::Ready);
        }
        for id in self.select(|call| call.sent_on() == Some(index)) {
            self.stats.lost += u64::from(self.calls[&id].is_acquire());
            self.lose_attempt(id, Unknown::ConnectionLost(reason.clone()));
        }
    }
}
