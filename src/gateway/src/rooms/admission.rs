//! Decides whether a request may reach the shop.
//!
//! If the leader does not reply, a waiting visitor's cookie is left unchanged. So no outage can cost a visitor
//! its number.

use std::cell::RefCell;
use std::ops::ControlFlow::Break;
use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};

use ticketing_client::Client;
use ticketing_core::rooms::Network;
use ticketing_protocol::extension::{RoomReply, RoomRequest, RoomState};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::cookie::{self, Scope};
use super::delays::{Delays, Limit};
use super::directory::{Directory, Entry};
use super::limits::{DECISION_TIMEOUT, POLL_MIN_MS, waiting_max};
use super::notice::{Notice, State};
use super::origins::OriginCheck;
use super::passes::PassLimiter;
use super::polls::RecentPolls;
use super::request::Visit;
use super::room::Room;
use super::visitor::{Bearer, Expired, InvalidInvitation, Pass, Place, Visitor};
use crate::{Capacity, Phase};

pub(super) struct Admission {
    pub client: Client,
    /// Limits how many requests wait for the leader.
    pub pending: Capacity,
    pub delays: Delays,
    pub directory: Rc<Directory>,
    origins: OriginCheck,
    passes: RefCell<PassLimiter>,
    polls: RefCell<RecentPolls>,
    phase: watch::Receiver<Phase>,
}

pub(super) enum Decision {
    Enter {
        bearer: Bearer,
        set_cookie: Option<String>,
        /// Whether this request has collected the pass, instead of bringing one.
        is_first: bool,
    },
    /// Redirects an invitation's link to the same page without its token. The cookie is a pass if the token is
    /// valid, and otherwise tells the waiting page why it is not.
    Redirect {
        location: String,
        is_valid: bool,
        set_cookie: Option<String>,
    },
    Wait {
        notice: Notice,
        set_cookie: Option<String>,
    },
    /// Refuses a CORS preflight, an image or the like without giving it a number.
    Subresource,
    /// This gateway could not get a current copy of the room, with its signing key. Another gateway may have
    /// one.
    NoKey,
    /// The room does not exist, or the gateway may not use it. The text is for the operator's log.
    Misconfigured(String),
}

/// A visitor's request, and the gateway's copy of its room.
struct Context<'a> {
    room: &'a Room,
    visit: &'a Visit<'a>,
    scope: Scope<'a>,
    /// When to stop waiting for the leader.
    deadline: Instant,
}

/// The result of a poll or a join.
enum Standing {
    Joined {
        place: Place,
        is_undrawn: bool,
    },
    Waiting(Place),
    /// The number gets its place in the draw. `others` are the other present numbers.
    Undrawn {
        place: Place,
        others: u32,
    },
    Called {
        pass: Pass,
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
            origins: OriginCheck::default(),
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
                    let context = Context {
                        room: &room,
                        visit,
                        scope: visit.cookie_scope(&room.info),
                        deadline,
                    };
                    if let Some(decision) = self.decide_in(&context).await {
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

    /// Tries an invitation, then the passes, and then the queue. Only the queue needs the leader.
    /// Returns `None` if the copy of the room turns out to be stale.
    async fn decide_in(&self, context: &Context<'_>) -> Option<Decision> {
        let (room, visit) = (context.room, context.visit);
        if let Some((token, location)) = visit.invitation() {
            return Some(self.redeem(context, token, location));
        }
        let unsent = visit.unsent_cookie();
        let (mut others, mut has_limited_pass) = (Vec::new(), false);
        for visitor in room
            .cookies
            .read(visit.cookies().chain(unsent), context.scope)
        {
            match visitor {
                Visitor::Admitted(pass) if room.accepts_pass(&pass) => {
                    if self.try_use_pass(context, pass) {
                        let to_send = room.renew(pass).or(unsent.and(Some(pass)));
                        return Some(Decision::Enter {
                            bearer: pass.bearer,
                            set_cookie: to_send.and_then(|it| context.set_pass(it)),
                            is_first: false,
                        });
                    }
                    has_limited_pass = true;
                }
                Visitor::Admitted(_) | Visitor::Waiting(_) => others.push(visitor),
            }
        }
        if others.is_empty() {
            visit.warn_of_missing_cookie_domain(context.scope);
            self.origins
                .observe_newcomer(visit, room.info.id, context.scope);
        }
        self.queue(context, &others, has_limited_pass).await
    }

    fn redeem(&self, context: &Context<'_>, token: &str, location: String) -> Decision {
        let unix_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let pass = context.room.redeem(token, unix_s).and_then(|pass| {
            // If too many people use this link, its pass is over the limit and would not work. Keep the
            // visitor's old cookie then, which may hold a place in the queue.
            match self.try_use_pass(context, pass) {
                true => Ok(pass),
                false => Err(InvalidInvitation::Overused),
            }
        });
        Decision::Redirect {
            location,
            is_valid: pass.is_ok(),
            set_cookie: match pass {
                Ok(pass) => context.set_pass(pass),
                Err(reason) => Some(cookie::invitation_notice(reason, context.scope)),
            },
        }
    }

    /// Decides on a request without a usable pass. `cookies` are its numbers and its ended or voided passes.
    /// Returns `None` if the copy of the room is stale.
    async fn queue(
        &self,
        context: &Context<'_>,
        cookies: &[Visitor],
        has_limited_pass: bool,
    ) -> Option<Decision> {
        let room = context.room;
        let expired = cookies.last().map(|it| it.expiry_reason());
        let (mut notice, place) = match self.standing(context, cookies, has_limited_pass).await {
            Some(Standing::Called { pass, delay_ms }) if self.delay(room, pass, delay_ms).await => {
                let is_void = delay_ms > 0 && self.was_voided(context, pass);
                return (!is_void).then(|| Decision::Enter {
                    bearer: pass.bearer,
                    set_cookie: context.set_pass(room.renew(pass).unwrap_or(pass)),
                    is_first: true,
                });
            }
            Some(Standing::Joined { place, is_undrawn }) => {
                let place = Place { expired, ..place };
                let mut notice = match is_undrawn {
                    true => Notice::undrawn(room, place, 0),
                    false => Notice::queued(room, place),
                };
                notice.retry_after_ms = *POLL_MIN_MS;
                (notice, Some(place))
            }
            Some(Standing::Waiting(place)) => (Notice::queued(room, place), Some(place)),
            Some(Standing::Undrawn { place, others }) => {
                (Notice::undrawn(room, place, others), Some(place))
            }
            Some(Standing::Refused(state)) => {
                let mut notice = Notice::new(state, Some(room));
                notice.expired = expired.filter(|_| state != State::PassLimited);
                (notice, None)
            }
            Some(Standing::Subresource) => return Some(Decision::Subresource),
            Some(Standing::RoomChanged) => return None,
            Some(Standing::Called { .. }) | None => {
                (Notice::unavailable(room, cookies.first().copied()), None)
            }
        };
        // An invited visitor has had a link that works, so a mistyped one no longer matters.
        let is_outdated = |reason| {
            reason == InvalidInvitation::Damaged && notice.expired == Some(Expired::InvitedSession)
        };
        let invitation = context
            .visit
            .invalid_invitation()
            .filter(|&reason| !is_outdated(reason));
        notice.invitation = invitation.map(InvalidInvitation::name);
        let set_cookie = place.and_then(|it| context.set_cookie(Visitor::Waiting(it)));
        Some(Decision::Wait { notice, set_cookie })
    }

    /// Polls the numbers in `cookies`, lowest first, until one is still valid. If none is, takes a new number.
    /// Returns `None` if an outage or an overload prevents a reply.
    async fn standing(
        &self,
        context: &Context<'_>,
        cookies: &[Visitor],
        mut has_limited_pass: bool,
    ) -> Option<Standing> {
        let (room, visit) = (context.room, context.visit);
        for place in cookies.iter().filter_map(|it| it.place()) {
            let reply = self.poll(context, place).await?;
            if reply == RoomReply::Expired {
                continue;
            }
            match Standing::new(&reply, context, Some(place)) {
                Standing::Called { pass, .. } if pass.generation < room.info.generation => {}
                // Apply the pass limit here too, or copies of the waiting cookie would evade it.
                Standing::Called { pass, .. } if !self.try_use_pass(context, pass) => {
                    has_limited_pass = true
                }
                standing => return Some(standing),
            }
        }
        Some(if has_limited_pass {
            // Issue no number. Its cookie would overwrite the pass, which is only temporarily over its limit.
            Standing::Refused(State::PassLimited)
        } else if visit.is_subresource() {
            Standing::Subresource
        } else if room.info.state == RoomState::Closed {
            Standing::Refused(State::Closed)
        } else if visit.is_from_script() && !visit.keeps_cookies() {
            Standing::Refused(State::NoCookies)
        } else if !visit.can_receive_cookie(context.scope) {
            self.try_join(context).await?
        } else {
            Standing::new(&self.join(context).await?, context, None)
        })
    }

    async fn poll(&self, context: &Context<'_>, place: Place) -> Option<RoomReply> {
        let key @ (room_id, number) = (context.room.info.id, place.number);
        if let Break(last) = self.polls.borrow_mut().start(Instant::now(), key) {
            return last;
        }
        let request = RoomRequest::Poll {
            room_id,
            number,
            issued_s: place.issued_s,
        };
        let reply = self.send(context, request).await?;
        self.polls.borrow_mut().finish(Instant::now(), key, &reply);
        Some(reply)
    }

    async fn join(&self, context: &Context<'_>) -> Option<RoomReply> {
        let (room, visit) = (context.room, context.visit);
        let (room_id, address) = (room.info.id, visit.source.address);
        if let Some(refusal) = room.refusals.borrow_mut().repeat(address.into()) {
            return Some(refusal);
        }
        let request = RoomRequest::Join { room_id, address };
        let reply = self.send(context, request).await?;
        room.refusals.borrow_mut().remember(address.into(), &reply);
        visit.source.warn_if_proxy(&reply);
        Some(reply)
    }

    /// Lets a request enter if it need not wait. Otherwise it takes no number, and its page's first poll will show
    /// whether the browser has one.
    async fn try_join(&self, context: &Context<'_>) -> Option<Standing> {
        let (room_id, address) = (context.room.info.id, context.visit.source.address);
        if !context.room.refusals.borrow().has_queue {
            match self
                .send(context, RoomRequest::TryJoin { room_id, address })
                .await?
            {
                RoomReply::Limited | RoomReply::Full => {
                    context.room.refusals.borrow_mut().has_queue = true
                }
                reply => return Some(Standing::new(&reply, context, None)),
            }
        }
        Some(Standing::Refused(State::Joining))
    }

    /// Sends a request to the leader. Returns `None` if the leader is unavailable, or too many requests wait
    /// for it.
    async fn send(&self, context: &Context<'_>, request: RoomRequest) -> Option<RoomReply> {
        if context.room.is_leader_silent() {
            return None;
        }
        let reply = self.client.room(context.visit.room, request);
        self.wait(context.deadline, reply).await?.ok()
    }

    /// Returns whether the request is within the pass limit, and counts it if so.
    fn try_use_pass(&self, context: &Context<'_>, pass: Pass) -> bool {
        let (room, network) = (
            context.room,
            Network::from(context.visit.source.address).pool(),
        );
        let roaming = match pass.bearer {
            Bearer::Called { home, .. } => Some(network).filter(|&it| it != home.pool()),
            // An invitation has no home network, so every network counts toward its limit. The network that opens
            // the link cannot be the home: each recipient of a shared link would get a home of their own.
            Bearer::Invited { .. } => Some(network),
            Bearer::HealthCheck => return true,
        };
        let key = (room.info.id, pass.bearer.id());
        let mut passes = self.passes.borrow_mut();
        let is_allowed = passes.try_use(Instant::now(), key, roaming, room.info.pass_limit_per_min);
        if !is_allowed {
            room.refusals.borrow_mut().count_pass();
        }
        is_allowed
    }

    /// Whether the pass was voided while its response was being delayed.
    fn was_voided(&self, context: &Context<'_>, pass: Pass) -> bool {
        let (room, visit) = (context.room, context.visit);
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

    /// Waits for `reply`. Returns `None` at the deadline, or at once if too many requests are already waiting.
    async fn wait<T>(&self, deadline: Instant, reply: impl Future<Output = T>) -> Option<T> {
        let _permit = self.pending.try_take()?;
        timeout_at(deadline, reply).await.ok()
    }

    /// Delays a first entry, and returns whether the request may enter. It may not if too many requests with
    /// the same number are already being delayed.
    async fn delay(&self, room: &Room, pass: Pass, delay_ms: u32) -> bool {
        if delay_ms == 0 {
            return true;
        }
        match self.delays.try_take((room.info.id, pass.bearer.id())) {
            Ok(_delay) => {
                let mut phase = self.phase.clone();
                let stopping = phase.wait_for(|it| *it == Phase::Canceling);
                let _ = timeout(Duration::from_millis(delay_ms.into()), stopping).await;
                true
            }
            // No more responses can be delayed. Admit the visitor early, because its next poll might come after
            // the session has ended.
            Err(Limit::Gateway) => true,
            Err(Limit::Number) => false,
        }
    }
}

impl Context<'_> {
    /// The value for `Set-Cookie`, or `None` if a browser could not receive it. Such a request uses none of its
    /// network's share, so a script that imitates it must get no pass either.
    fn set_cookie(&self, visitor: Visitor) -> Option<String> {
        let is_safe = self.visit.can_receive_cookie(self.scope);
        is_safe.then(|| self.room.cookies.write(visitor, self.scope))
    }

    fn set_pass(&self, pass: Pass) -> Option<String> {
        self.set_cookie(Visitor::Admitted(pass))
    }
}

impl Standing {
    /// `polled` is `None` for the reply to a join.
    fn new(reply: &RoomReply, context: &Context<'_>, polled: Option<Place>) -> Self {
        let (room, visit) = (context.room, context.visit);
        let joined =
            |number, ahead| Place::new(number, visit.source.address.into(), room.clock_s(), ahead);
        match *reply {
            RoomReply::Waiting { number, ahead } => match polled {
                Some(place) if room.may_lack_position(place) => {
                    Self::Waiting(place.starting_at(ahead))
                }
                Some(place) => Self::Waiting(place.moved_to(ahead)),
                None => Self::Joined {
                    place: joined(number, ahead),
                    is_undrawn: false,
                },
            },
            // The cookie gets no position, or the progress bar would start from one that the visitor never had.
            RoomReply::Undrawn { number, others } => match polled {
                Some(place) => Self::Undrawn { place, others },
                None => Self::Joined {
                    place: joined(number, 0),
                    is_undrawn: true,
                },
            },
            RoomReply::Called {
                number,
                ends_s,
                generation,
                delay_ms,
            } => {
                let place = polled.unwrap_or_else(|| joined(number, 0));
                let pass = place.into_pass(ends_s, generation);
                Self::Called { pass, delay_ms }
            }
            RoomReply::Limited => Self::Refused(State::Limited),
            RoomReply::Full => Self::Refused(State::Full),
            RoomReply::Closed | RoomReply::NotFound => Self::RoomChanged,
            // No join gets these replies, and the caller has already handled a poll's Expired.
            RoomReply::Info(_) | RoomReply::Discovered { .. } | RoomReply::Expired => {
                Self::Refused(State::Unavailable)
            }
        }
    }
}
