//! Decides whether a request may reach the shop.
//!
//! A cookie is written only from the leader's reply for its number, so no failure takes a number away.

use std::cell::RefCell;
use std::ops::ControlFlow::Break;
use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};

use ticketing_client::Client;
use ticketing_protocol::extension::{RoomReply, RoomRequest, RoomState};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::cookie::{Expired, Visitor};
use super::delays::{Delays, Limit};
use super::directory::{Directory, Entry};
use super::limits::{DECISION_TIMEOUT, POLL_MIN_MS, waiting_max};
use super::notice::{Notice, State, position_to_show};
use super::passes::PassLimiter;
use super::polls::RecentPolls;
use super::request::Visit;
use super::room::Room;
use crate::{Capacity, Phase};

pub(super) struct Admission {
    pub client: Client,
    /// The requests that wait for the leader.
    pub pending: Capacity,
    pub delays: Delays,
    pub directory: Rc<Directory>,
    passes: RefCell<PassLimiter>,
    polls: RefCell<RecentPolls>,
    phase: watch::Receiver<Phase>,
}

pub(super) enum Decision {
    Enter {
        number: u64,
        set_cookie: Option<String>,
        is_first: bool,
    },
    /// Removes an invitation's token from the URL, also if it is invalid.
    Redirect {
        location: String,
        set_cookie: Option<String>,
    },
    Wait {
        notice: Notice,
        set_cookie: Option<String>,
    },
    /// A preflight or a part of a page, which has no number and takes none.
    Subresource,
    /// This gateway has not been able to get the room's key. Another one may have it.
    NoKey,
    /// The cause and the remedy.
    Misconfigured(String),
}

/// The result of a poll or a join.
enum Standing {
    Queued {
        visitor: Visitor,
        is_new: bool,
    },
    Called {
        visitor: Visitor,
        delay_ms: u32,
    },
    Refused(State),
    Subresource,
    /// The room was closed, deleted or replaced after the last heartbeat.
    RoomChanged,
}

impl Admission {
    pub fn new(client: Client, connections_max: usize, phase: watch::Receiver<Phase>) -> Self {
        Self {
            directory: Directory::new(client.clone()),
            client,
            pending: Capacity::new(waiting_max(connections_max)),
            delays: Delays::new(waiting_max(connections_max)),
            passes: PassLimiter::new().into(),
            polls: RecentPolls::new().into(),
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
        let (scope, unsent) = (visit.cookie_scope(&room.info), visit.unsent_cookie());
        let mut known = room.cookies.read(visit.cookies().chain(unsent), scope);
        let write =
            |visitor| (!visit.may_hide_cookie(scope)).then(|| room.cookies.write(visitor, scope));
        if let Some((token, location)) = visit.invitation() {
            let unix_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
            // A link that was shared too widely must not replace a number by a useless pass.
            let pass = room
                .redeem(token, unix_s)
                .filter(|&it| self.try_use_pass(room, visit, it));
            let set_cookie = pass.and_then(write);
            return Some(Decision::Redirect {
                location,
                set_cookie,
            });
        }
        let mut has_pass = false;
        for visitor in known.extract_if(.., |it| room.accepts_pass(it)) {
            if self.try_use_pass(room, visit, visitor) {
                return Some(Decision::Enter {
                    number: visitor.number,
                    set_cookie: room
                        .renew(visitor)
                        .or(unsent.and(Some(visitor)))
                        .and_then(write),
                    is_first: false,
                });
            }
            has_pass = true;
        }
        if known.is_empty() {
            visit.warn_of_missing_cookie_domain(scope);
        }
        // This applies if the leader knows none of the numbers.
        let expired = known
            .last()
            .filter(|_| !has_pass)
            .map(|it| match it.ends_s {
                0 => Expired::Number,
                _ if it.is_invited() => Expired::InvitedSession,
                _ => Expired::Session,
            });
        known.retain(|it| !it.is_invited() && !it.is_health_check());
        let standing = self.standing(room, visit, &known, has_pass, deadline).await;
        let (notice, set_cookie) = match standing {
            Some(Standing::Called { visitor, delay_ms })
                if self.delay(room, visitor, delay_ms).await =>
            {
                let is_void = delay_ms > 0 && self.was_voided(room, visit, visitor);
                return (!is_void).then(|| Decision::Enter {
                    number: visitor.number,
                    set_cookie: write(room.renew(visitor).unwrap_or(visitor)),
                    is_first: true,
                });
            }
            Some(Standing::Queued {
                mut visitor,
                is_new,
            }) => {
                if is_new {
                    visitor.expired = expired;
                }
                let mut notice = Notice::queued(room, visitor);
                if is_new {
                    notice.retry_after_ms = *POLL_MIN_MS;
                }
                (notice, write(visitor))
            }
            Some(Standing::Refused(state)) => {
                let expired = expired.filter(|_| state != State::PassLimited);
                (
                    Notice {
                        expired,
                        ..Notice::new(state, Some(room))
                    },
                    None,
                )
            }
            Some(Standing::Subresource) => return Some(Decision::Subresource),
            Some(Standing::RoomChanged) => return None,
            Some(Standing::Called { .. }) | None => {
                (Notice::unavailable(room, known.first().copied()), None)
            }
        };
        Some(Decision::Wait { notice, set_cookie })
    }

    /// Polls the best of the `known` numbers. Without one, takes a new number, unless that would replace
    /// a pass that is at its limit. Returns `None` if the leader does not reply.
    async fn standing(
        &self,
        room: &Room,
        visit: &Visit<'_>,
        known: &[Visitor],
        mut has_pass: bool,
        deadline: Instant,
    ) -> Option<Standing> {
        // A pass that seems to have ended is polled too, because the room clock stops in an outage.
        for &visitor in known {
            match self.poll(room, visit, visitor, deadline).await? {
                RoomReply::Expired => {}
                RoomReply::Called { generation, .. } if generation < room.info.generation => {}
                // A copy of a called number is as good as a copy of its pass.
                RoomReply::Called { .. } if !self.try_use_pass(room, visit, visitor) => {
                    has_pass = true
                }
                reply => return Some(Standing::new(&reply, room, visit, Some(visitor))),
            }
        }
        Some(if has_pass {
            Standing::Refused(State::PassLimited)
        } else if visit.is_subresource() {
            Standing::Subresource
        } else if room.info.state == RoomState::Closed {
            Standing::Refused(State::Closed)
        } else if visit.is_from_script() && !visit.keeps_cookies() {
            Standing::Refused(State::NoCookies)
        } else {
            Standing::new(&self.join(room, visit, deadline).await?, room, visit, None)
        })
    }

    async fn poll(
        &self,
        room: &Room,
        visit: &Visit<'_>,
        Visitor {
            number, issued_s, ..
        }: Visitor,
        deadline: Instant,
    ) -> Option<RoomReply> {
        let key @ (room_id, _) = (room.info.id, number);
        if let Break(last) = self.polls.borrow_mut().start(Instant::now(), key) {
            return last;
        }
        let request = RoomRequest::Poll {
            room_id,
            number,
            issued_s,
        };
        let reply = self.call(room, visit, request, deadline).await?;
        self.polls.borrow_mut().finish(Instant::now(), key, &reply);
        Some(reply)
    }

    async fn join(&self, room: &Room, visit: &Visit<'_>, deadline: Instant) -> Option<RoomReply> {
        let (room_id, address) = (room.info.id, visit.address);
        if let Some(refusal) = room.refusals.borrow_mut().repeat(address.into()) {
            return Some(refusal);
        }
        let request = RoomRequest::Join { room_id, address };
        let reply = self.call(room, visit, request, deadline).await?;
        room.refusals.borrow_mut().remember(address.into(), &reply);
        Some(reply)
    }

    async fn call(
        &self,
        room: &Room,
        visit: &Visit<'_>,
        request: RoomRequest,
        deadline: Instant,
    ) -> Option<RoomReply> {
        if room.is_leader_silent() {
            return None;
        }
        self.wait(deadline, self.client.room(visit.room, request))
            .await?
            .ok()
    }

    fn try_use_pass(&self, room: &Room, visit: &Visit<'_>, visitor: Visitor) -> bool {
        let (key, limit_per_min) = ((room.info.id, visitor.number), room.info.pass_limit_per_min);
        let roaming = Some(visit.address.into()).filter(|&it| it != visitor.home);
        let mut passes = self.passes.borrow_mut();
        let is_allowed = visitor.is_health_check()
            || passes.try_use(Instant::now(), key, roaming, limit_per_min);
        if !is_allowed {
            room.refusals.borrow_mut().count_pass();
        }
        is_allowed
    }

    /// Whether a heartbeat after that of `room` has voided the pass.
    fn was_voided(&self, room: &Room, visit: &Visit<'_>, pass: Visitor) -> bool {
        match self
            .directory
            .watch(visit.room)
            .map(|it| it.borrow().clone())
        {
            Some(Entry::Found(it)) => {
                it.info.id != room.info.id || it.info.generation > pass.generation
            }
            _ => true,
        }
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
    fn new(reply: &RoomReply, room: &Room, visit: &Visit<'_>, polled: Option<Visitor>) -> Self {
        let visitor = |number, ahead| Visitor {
            number,
            home: polled.map_or_else(|| visit.address.into(), |it| it.home),
            issued_s: polled.map_or_else(|| room.clock_s(), |it| it.issued_s),
            position: polled.map_or(ahead, |it| position_to_show(it.position, ahead)),
            position_max: polled.map_or(ahead, |it| {
                it.position_max.max(position_to_show(it.position, ahead))
            }),
            expired: polled.and_then(|it| it.expired),
            ..Visitor::default()
        };
        match *reply {
            RoomReply::Waiting { number, ahead } => Self::Queued {
                visitor: visitor(number, ahead),
                is_new: polled.is_none(),
            },
            RoomReply::Called {
                number,
                ends_s,
                generation,
                delay_ms,
            } => Self::Called {
                visitor: Visitor {
                    ends_s,
                    first_ends_s: ends_s,
                    generation,
                    position_max: 0,
                    expired: None,
                    ..visitor(number, 0)
                },
                delay_ms,
            },
            RoomReply::Limited => Self::Refused(State::Limited),
            RoomReply::Full => Self::Refused(State::Full),
            RoomReply::Closed | RoomReply::NotFound => Self::RoomChanged,
            // A leader sends none of these here.
            RoomReply::Info(_) | RoomReply::Discovered { .. } | RoomReply::Expired => {
                Self::Refused(State::Unavailable)
            }
        }
    }
}
