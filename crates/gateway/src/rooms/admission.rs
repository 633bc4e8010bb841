//! Decides whether a request may reach the shop.
//!
//! A cookie is written only from the leader's reply for its number, so no failure takes a number away.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use ticketing_client::Client;
use ticketing_protocol::extension::{RoomReply, RoomRequest, RoomState};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::cookie::Visitor;
use super::delays::{Delays, Limit};
use super::directory::{Directory, Entry, Room};
use super::join_limit::{JoinLimit, JoinLimiter};
use super::limits::{DECISION_TIMEOUT, POLL_MIN_MS, waiting_max};
use super::notice::{Notice, State};
use super::request::Visit;
use crate::{Capacity, Phase};

pub(super) struct Admission {
    pub client: Client,
    /// The requests that wait for the leader.
    pub pending: Capacity,
    pub delays: Delays,
    pub directory: Rc<Directory>,
    joins: RefCell<JoinLimiter>,
    phase: watch::Receiver<Phase>,
}

pub(super) enum Decision {
    Enter {
        number: u64,
        set_cookie: Option<String>,
    },
    Wait {
        notice: Notice,
        set_cookie: Option<String>,
    },
    /// This gateway has not been able to get the room's key. Another one may have it.
    NoKey,
    /// The cause and the remedy.
    Misconfigured(String),
}

/// The result of a poll or a join.
enum Standing {
    Queued {
        visitor: Visitor,
        ahead: u32,
        is_new: bool,
    },
    Called {
        visitor: Visitor,
        delay_ms: u32,
    },
    Refused(State),
    /// The room was closed, deleted or replaced after the last heartbeat.
    RoomChanged,
}

impl Admission {
    pub fn new(
        client: Client,
        join_limit: JoinLimit,
        connections_max: usize,
        phase: watch::Receiver<Phase>,
    ) -> Self {
        Self {
            directory: Directory::new(client.clone()),
            client,
            pending: Capacity::new(waiting_max(connections_max)),
            delays: Delays::new(waiting_max(connections_max)),
            joins: JoinLimiter::new(join_limit).into(),
            phase,
        }
    }

    pub async fn decide(&self, visit: &Visit<'_>) -> Decision {
        let Some(mut entries) = self.directory.watch(visit.room) else {
            tracing::warn!(
                "too many unknown rooms are requested; the proxy must not let visitors choose the name"
            );
            return Decision::NoKey;
        };
        let deadline = Instant::now() + DECISION_TIMEOUT;
        loop {
            let entry = entries.borrow_and_update().clone();
            match entry {
                Entry::Found(room) => {
                    if let Some(decision) = self.decide_in(&room, visit, deadline).await {
                        return decision;
                    }
                }
                Entry::Pending if self.client.leader_problem().is_none() => {}
                Entry::Pending | Entry::Unreachable => return Decision::NoKey,
                Entry::Refused(cause) => return Decision::Misconfigured(cause),
            }
            let Some(Ok(())) = self.wait(deadline, entries.changed()).await else {
                return Decision::NoKey;
            };
        }
    }

    /// Returns `None` if `room` is out of date.
    async fn decide_in(
        &self,
        room: &Room,
        visit: &Visit<'_>,
        deadline: Instant,
    ) -> Option<Decision> {
        let (clock_s, unsent) = (room.clock_s(), visit.unsent_cookie());
        let known = room.cookies.read(visit.cookies().chain(unsent), clock_s);
        let write = |visitor| {
            (!visit.may_hide_cookie()).then(|| room.cookies.write(visitor, visit.is_https()))
        };
        if let Some(visitor) = known.filter(|it| it.has_pass(clock_s)) {
            let set_cookie = unsent.and_then(|_| write(visitor));
            return Some(Decision::Enter {
                number: visitor.number,
                set_cookie,
            });
        }
        let standing = self.standing(room, visit, known, deadline).await;
        let (notice, set_cookie) = match standing {
            Some(Standing::Called { visitor, delay_ms })
                if self.delay(room, visitor, delay_ms).await =>
            {
                return Some(Decision::Enter {
                    number: visitor.number,
                    set_cookie: write(visitor),
                });
            }
            Some(Standing::Queued {
                visitor,
                ahead,
                is_new,
            }) => {
                let mut notice = Notice::queued(room, visitor, ahead);
                if is_new {
                    notice.retry_after_ms = *POLL_MIN_MS;
                }
                (notice, write(visitor))
            }
            Some(Standing::Refused(state)) => (Notice::new(state, Some(room)), None),
            Some(Standing::RoomChanged) => return None,
            Some(Standing::Called { .. }) | None => (Notice::unavailable(room, known), None),
        };
        Some(Decision::Wait { notice, set_cookie })
    }

    /// Polls the visitor's number, or takes a new one. Returns `None` if the leader does not reply.
    async fn standing(
        &self,
        room: &Room,
        visit: &Visit<'_>,
        known: Option<Visitor>,
        deadline: Instant,
    ) -> Option<Standing> {
        let call = async |request| match room.is_leader_silent() {
            true => None,
            false => self
                .wait(deadline, self.client.room(visit.room, request))
                .await?
                .ok(),
        };
        let room_id = room.info.id;
        // A pass that seems to have ended is polled too, because the room clock stops in an outage.
        if let Some(Visitor {
            number, issued_s, ..
        }) = known
        {
            match call(RoomRequest::Poll {
                room_id,
                number,
                issued_s,
            })
            .await?
            {
                RoomReply::Expired => {}
                reply => return Some(Standing::new(&reply, room, known)),
            }
        }
        if room.info.state == RoomState::Closed {
            return Some(Standing::Refused(State::Closed));
        }
        if visit.is_from_script() && !visit.keeps_cookies() {
            return Some(Standing::Refused(State::NoCookies));
        }
        if !self.joins.borrow_mut().try_take(visit.source) {
            return Some(Standing::Refused(State::Limited));
        }
        let reply = call(RoomRequest::Join { room_id }).await;
        if !matches!(
            reply,
            Some(RoomReply::Waiting { .. } | RoomReply::Called { .. })
        ) {
            self.joins.borrow_mut().refund(visit.source);
        }
        Some(Standing::new(&reply?, room, None))
    }

    /// Returns `None` at the deadline, or if too many requests wait.
    async fn wait<T>(&self, deadline: Instant, reply: impl Future<Output = T>) -> Option<T> {
        let _permit = self.pending.try_take()?;
        timeout_at(deadline, reply).await.ok()
    }

    /// Delays a first entry. Returns false for a replay whose pass several delayed responses will deliver.
    async fn delay(&self, room: &Room, visitor: Visitor, delay_ms: u32) -> bool {
        if delay_ms == 0 {
            return true;
        }
        match self.delays.try_take((room.info.id, visitor.number)) {
            Ok(_delay) => {
                let mut phase = self.phase.clone();
                let stopping = phase.wait_for(|it| *it == Phase::Canceling);
                let _ = timeout(Duration::from_millis(delay_ms.into()), stopping).await;
                true
            }
            // An early entry does less harm than asking a slow poller to poll again.
            Err(Limit::Gateway) => true,
            Err(Limit::Number) => false,
        }
    }
}

impl Standing {
    /// `polled` is `None` for the reply to a join.
    fn new(reply: &RoomReply, room: &Room, polled: Option<Visitor>) -> Self {
        let visitor = |number, ahead: u32, ends_s| Visitor {
            number,
            issued_s: polled.map_or_else(|| room.clock_s(), |it| it.issued_s),
            position: polled.map_or(ahead, |it| it.position.min(ahead)),
            ends_s,
        };
        match *reply {
            RoomReply::Waiting { number, ahead } => Self::Queued {
                visitor: visitor(number, ahead, 0),
                ahead,
                is_new: polled.is_none(),
            },
            RoomReply::Called {
                number,
                ends_s,
                delay_ms,
            } => Self::Called {
                visitor: visitor(number, 0, ends_s),
                delay_ms,
            },
            RoomReply::Full => Self::Refused(State::Full),
            RoomReply::Closed | RoomReply::NotFound => Self::RoomChanged,
            // A leader sends neither here.
            RoomReply::Info(_) | RoomReply::Expired => Self::Refused(State::Unavailable),
        }
    }
}
