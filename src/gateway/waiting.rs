//! Acquires with an id, and waiting without an open call (`docs/adr/0026-places.md`).
//!
//! Every request is one attempt of a named acquire. The leader lets it replace the id's earlier attempts,
//! at whichever gateway they wait, so requests need no coordination here.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant, SystemTime};

use ticketing_client::limits::{NAMED_ATTEMPTS_MAX, WAIT_MAX};
use ticketing_client::sans_io::ClientId;
use ticketing_client::{
    AcquireError, Client, ErrorCode, InvalidArgument, NamedAcquire, NamedAttempt, NotAcquired,
    ReleaseError, TicketSet,
};
use ticketing_core::auth::token::AuthToken;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::spawn_local;
use tokio::time::{sleep, sleep_until, timeout};

use super::Capacity;
use super::api::{Acquire, Identity, Reply, Waiting};
use super::limits::{
    FIRST_REPLY_WAIT, IDS_REMEMBERED, INTERVAL_MAX, INTERVAL_MIN, INTERVAL_PER_WAITER,
    INTERVALS_MISSED_MAX, LATENESS_MAX, PLACES_MAX, PLACES_RESERVE, URGENT_INTERVAL_MAX,
};
use super::place::{Place, Signer};
use super::problem::{Code, Problem};

const OTHER_TERMS: &str = "this id was used with other keys, modes or lease; repeat the request unchanged, and \
    use a new id for each acquire";

pub(super) struct Places {
    client: Client,
    secret: AuthToken,
    pub(super) capacity: Capacity,
    recent: RefCell<RecentIds>,
    /// By when the callers near the head of a queue will have polled again.
    pub(super) urgent_until: Cell<Instant>,
}

/// The keys and terms of recent ids. The cluster finds an id by its first key, so it cannot notice that
/// a repeat has another one.
struct RecentIds {
    /// The current and the previous generation.
    terms: [HashMap<ClientId, u64>; 2],
    rotated_at: Instant,
}

impl Places {
    pub(super) fn new(client: Client) -> Self {
        let now = Instant::now();
        Self {
            secret: AuthToken::new(client.secret(), "").unwrap_or(AuthToken::none()),
            client,
            capacity: Capacity::new(*PLACES_MAX + PLACES_RESERVE),
            recent: RefCell::new(RecentIds {
                terms: Default::default(),
                rotated_at: now,
            }),
            urgent_until: now.into(),
        }
    }

    pub(super) async fn acquire(
        &self,
        acquire: Acquire,
        identity: Identity,
    ) -> Result<Reply, Problem> {
        let name = identity.name();
        let was_known = self.recent.borrow().get(name).is_some();
        let reply = self.attempt(acquire, identity).await;
        if reply.is_err() && !was_known {
            // A refused request must not tie its id to its keys.
            self.recent.borrow_mut().forget(name);
        }
        reply
    }

    async fn attempt(&self, acquire: Acquire, identity: Identity) -> Result<Reply, Problem> {
        let signer = self.signer(
            &identity.id,
            &Vec::from_iter(acquire.entries.iter().map(|it| &it.0)),
        )?;
        let terms = u32::from_be_bytes(digest([format!(
            "{:?}",
            (&acquire.entries, acquire.lease_s)
        )
        .as_bytes()]));
        let (number, earlier) = identity.order(&signer)?;
        let mut place = earlier.unwrap_or(Place {
            attempt: number,
            sequence: None,
            deadline_ms: if acquire.wait.is_zero() {
                0
            } else {
                unix_ms() + acquire.wait.as_millis().max(1) as u64
            },
            ahead: None,
            interval_ms: INTERVAL_MAX.as_millis() as u16,
            due_ms: unix_ms(),
            terms,
        });
        place.attempt = number;
        let lateness = Duration::from_millis(unix_ms().saturating_sub(place.due_ms));
        let attempt = identity.attempt(number, place.sequence);
        let all_terms = u64::from_be_bytes(digest([&signer.subject[..], &terms.to_be_bytes()]));
        let known = self.recent.borrow().get(attempt.name);
        if place.terms != terms || (earlier.is_none() && known.is_some_and(|it| it != all_terms)) {
            return Err(Code::Invalid.because(OTHER_TERMS));
        }
        self.recent.borrow_mut().insert(attempt.name, all_terms);
        // After the deadline, this attempt does not wait. It is still sent, because the id may have a
        // grant that was not collected, or whose response was lost.
        let wait = match earlier {
            Some(_) => Duration::from_millis(place.deadline_ms.saturating_sub(unix_ms())),
            None => acquire.wait,
        };
        let wait = wait.min(WAIT_MAX);
        let permit = identity
            .block
            .map(|_| self.admit(earlier.is_some()))
            .transpose()?;

        let watches = identity.block >= Some(FIRST_REPLY_WAIT);
        let options = acquire
            .options
            .wait(wait)
            .named(attempt)
            .position_updates(watches);
        // Boxed, so that the futures that it passes through do not each reserve space for it.
        let mut call = Box::new(NamedAcquire::start(&self.client, acquire.keys, options)?);
        let result = match identity.block {
            Some(block) => await_within(block, &mut call).await,
            None => Some((&mut call).await),
        };
        let position = call.position();
        place.sequence = place.sequence.or(position.map(|it| it.sequence));
        place.ahead = position.map(|it| it.ahead).or(place.ahead);
        match result {
            Some(Ok(ticket)) => return Ok(Reply::Granted(ticket)),
            Some(Err(AcquireError::NotAcquired(NotAcquired::Superseded))) => {
                return Err(superseded(signer.encode(place)));
            }
            Some(Err(AcquireError::NotAcquired(NotAcquired::Held))) if place.deadline_ms != 0 => {
                return Err(AcquireError::NotAcquired(NotAcquired::TimedOut).into());
            }
            Some(Err(AcquireError::InvalidArgument(InvalidArgument::Rejected(
                ErrorCode::GroupMismatch,
            )))) => {
                self.recent.borrow_mut().forget(attempt.name);
                return Err(Code::Invalid.because(OTHER_TERMS));
            }
            Some(Err(error)) => return Err(error.into()),
            None => {}
        }

        let estimated_wait = position.and_then(|it| it.estimated_wait);
        let previous = Duration::from_millis(place.interval_ms.into());
        let interval = interval(place.ahead.unwrap_or(0), estimated_wait, previous)
            .min(wait.max(INTERVAL_MIN));
        place.interval_ms = interval.as_millis() as u16;
        place.due_ms = unix_ms() + u64::from(place.interval_ms);
        if interval <= URGENT_INTERVAL_MAX {
            self.urgent_until
                .update(|it| it.max(Instant::now() + interval));
        }
        spawn_local(keep_waiting(call, interval, lateness, permit));
        Ok(Reply::Waiting(Waiting {
            place: signer.encode(place),
            ahead: place.ahead,
            estimated_wait_ms: estimated_wait.map(|it| it.as_millis() as u64),
            retry_after_ms: interval.as_millis() as u64,
        }))
    }

    pub(super) async fn cancel(&self, keys: &[String], identity: Identity) -> Result<(), Problem> {
        let signer = self.signer(&identity.id, keys)?;
        let (number, earlier) = identity.order(&signer)?;
        match self
            .client
            .cancel_named(keys, identity.attempt(number, None))
            .await
        {
            Err(ReleaseError::Superseded) => {
                let place = earlier.map(|it| {
                    signer.encode(Place {
                        attempt: number,
                        ..it
                    })
                });
                Err(place.map_or_else(|| Code::Superseded.because(SUPERSEDED), superseded))
            }
            result => Ok(result?),
        }
    }

    fn signer(&self, id: &str, keys: &[impl AsRef<str>]) -> Result<Signer<'_>, Problem> {
        let domain = self.client.domain().ok_or_else(|| {
            Code::Unavailable.because("this gateway is not connected to the server")
        })?;
        let mut keys = Vec::from_iter(keys.iter().map(AsRef::as_ref));
        keys.sort_unstable();
        let subject = digest([format!("{:?}", (domain.to_string(), id, keys)).as_bytes()]);
        Ok(Signer {
            secret: &self.secret,
            subject,
        })
    }

    /// A poll briefly overlaps the attempt that it replaces, so it may use the reserve.
    fn admit(&self, has_place: bool) -> Result<OwnedSemaphorePermit, Problem> {
        let permit =
            (has_place || self.capacity.used() < *PLACES_MAX).then(|| self.capacity.try_take());
        permit.flatten().ok_or_else(|| {
            Code::Overloaded.because(format_args!(
                "this gateway holds {} places, which is its limit; use more gateways",
                *PLACES_MAX
            ))
        })
    }
}

impl Identity {
    /// Returns the request's attempt number, and the place that it presents.
    fn order(&self, signer: &Signer<'_>) -> Result<(u32, Option<Place>), Problem> {
        let place = self.place.as_deref().map(|text| {
            signer.decode(text).ok_or_else(|| {
                Code::Invalid.because(
                    "place: it is damaged, or is for another id, key, cluster or client token; send it \
                     unchanged, or start over with a new id",
                )
            })
        });
        let place = place.transpose()?;
        let next = place.map_or(0, |it| it.attempt) + 1;
        match self.attempt.unwrap_or(next) {
            number if (next..=NAMED_ATTEMPTS_MAX).contains(&number) => Ok((number, place)),
            _ if next > NAMED_ATTEMPTS_MAX => Err(Code::Invalid.because(format_args!(
                "this id has had {NAMED_ATTEMPTS_MAX} attempts, which is the limit; use a new id"
            ))),
            _ => Err(Code::Invalid.because(format_args!(
                "attempt: must be {next} to {NAMED_ATTEMPTS_MAX}"
            ))),
        }
    }

    fn name(&self) -> ClientId {
        ClientId(digest([self.id.as_bytes()]))
    }

    fn attempt(&self, number: u32, sequence: Option<ticketing_client::Sequence>) -> NamedAttempt {
        NamedAttempt {
            name: self.name(),
            number,
            sequence,
        }
    }
}

impl RecentIds {
    fn forget(&mut self, name: ClientId) {
        self.terms.iter_mut().for_each(|it| _ = it.remove(&name));
    }

    fn get(&self, name: ClientId) -> Option<u64> {
        self.terms.iter().find_map(|it| it.get(&name)).copied()
    }

    fn insert(&mut self, name: ClientId, terms: u64) {
        if self.terms[0].len() == IDS_REMEMBERED || self.rotated_at.elapsed() > WAIT_MAX {
            self.terms.swap(0, 1);
            self.terms[0].clear();
            self.rotated_at = Instant::now();
        }
        self.terms[0].insert(name, terms);
    }
}

const SUPERSEDED: &str = "this id has had a request with the same or a later attempt; if you are not using its \
    grant, repeat the request with this response's place or a higher attempt";

fn superseded(place: String) -> Problem {
    Code::Superseded.because(SUPERSEDED).with_place(place)
}

/// Awaits the call for `block`, and for a little longer while it has no position.
async fn await_within(
    block: Duration,
    call: &mut NamedAcquire,
) -> Option<Result<TicketSet, AcquireError>> {
    let (mut blocked, mut first_reply) = (pin!(sleep(block)), pin!(sleep(FIRST_REPLY_WAIT)));
    poll_fn(|cx| {
        if let Poll::Ready(result) = pin!(&mut *call).poll(cx) {
            return Poll::Ready(Some(result));
        }
        // Even a timer of zero waits for the next tick.
        let has_blocked = block.is_zero() || blocked.as_mut().poll(cx).is_ready();
        match has_blocked && (call.position().is_some() || first_reply.as_mut().poll(cx).is_ready())
        {
            true => Poll::Ready(None),
            false => Poll::Pending,
        }
    })
    .await
}

/// Keeps the caller's turn until its next request takes over. If none comes, dropping the call leaves
/// the queue, and dropping the ticket releases the grant. A grant that comes early is kept until the
/// poll is due, because a caller that follows the advice must not lose its turn.
///
/// The next poll may be twice as late as this one's `lateness`. Polls queue up in an overloaded shop, and
/// with a fixed allowance, none of them would ever collect its grant.
async fn keep_waiting<Ticket>(
    call: impl Future<Output = Result<Ticket, AcquireError>>,
    interval: Duration,
    lateness: Duration,
    _permit: Option<OwnedSemaphorePermit>,
) {
    let due_at = tokio::time::Instant::now() + interval;
    let allowance = *LATENESS_MAX + (2 * lateness).min(INTERVAL_MAX);
    let absent_after = interval * INTERVALS_MISSED_MAX + allowance;
    // Few places have a ticket, so the others should not reserve space for one.
    let granted = timeout(absent_after, call)
        .await
        .ok()
        .and_then(|it| it.ok().map(Box::new));
    if granted.is_some() {
        sleep_until(due_at.max(tokio::time::Instant::now()) + allowance).await;
    }
}

/// The advised time until the next poll: a quarter of the estimated wait, so that the caller returns
/// before its turn even if the queue speeds up. The position bounds it too, because the estimate for a
/// queue that has stalled is too long. So does the previous interval, because a new leader has no estimate.
fn interval(ahead: u32, estimated_wait: Option<Duration>, previous: Duration) -> Duration {
    let by_position = 2 * INTERVAL_MIN + INTERVAL_PER_WAITER * ahead;
    by_position
        .min(2 * previous)
        .min(estimated_wait.map_or(INTERVAL_MAX, |it| it / 4))
        .clamp(INTERVAL_MIN, INTERVAL_MAX)
}

fn digest<const N: usize, const PARTS: usize>(parts: [&[u8]; PARTS]) -> [u8; N] {
    let digest = AuthToken::none().derive(&parts.concat());
    std::array::from_fn(|at| digest[at])
}

fn unix_ms() -> u64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .map_or(0, |it| it.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_shrinks_towards_the_head() {
        for (ahead, wait_s, expected_ms) in [
            (0, Some(0), 250),
            (0, None, 500),
            (100, Some(3_600), 1_000),
            (1_000, Some(8), 2_000),
            (50_000, Some(1_250), 30_000),
            (u32::MAX, None, 30_000),
        ] {
            assert_eq!(
                interval(ahead, wait_s.map(Duration::from_secs), INTERVAL_MAX).as_millis(),
                expected_ms
            );
        }
        assert_eq!(interval(6_000, None, INTERVAL_MIN), 2 * INTERVAL_MIN);
    }

    #[tokio::test(start_paused = true)]
    async fn an_early_grant_is_kept_until_its_poll_is_late() {
        for (lateness_s, extra_s) in [(0, 0), (4, 8), (600, 30)] {
            let [lateness, extra] = [lateness_s, extra_s].map(Duration::from_secs);
            let began = tokio::time::Instant::now();
            keep_waiting(async { Ok(()) }, INTERVAL_MAX, lateness, None).await;
            assert_eq!(began.elapsed(), INTERVAL_MAX + *LATENESS_MAX + extra);
        }
    }
}
