//! Guards for held locks.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use ticketing_protocol::Reply;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::backoff::retry_pause;
use crate::client::Handle;
use crate::config::Domain;
use crate::error::{ReleaseError, Unconfirmed};
use crate::key::{Key, Keys};
use crate::limits::{RELEASE_ATTEMPT, RELEASE_RETRY_MAX, RELEASE_TIMEOUT};
use crate::link::request::{Body, CallResult, is_redirect};
use crate::release::{Job, Permit};
use crate::timing::Outcome;

/// The result of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Released {
    /// The lock was released.
    Released,
    /// The token was no longer current: the lease had expired, or an earlier attempt had succeeded.
    NotCurrent,
}

/// A held lock. Dropping it releases the lock in the background; call [`release`](Ticket::release)
/// to get the result.
#[must_use = "dropping the ticket releases the lock"]
pub struct Ticket {
    key: Key,
    held: Held,
}

/// Like [`Ticket`], for a key set with one token and one lease.
#[must_use = "dropping the set releases its locks"]
pub struct TicketSet {
    held: Held,
}

macro_rules! held_methods {
    ($name:ident) => {
        impl $name {
            /// The fencing token: hand it to the database with every write that the lock protects.
            pub fn token(&self) -> u64 {
                self.held.token
            }

            /// Identifies the server or cluster that issued the token.
            pub fn domain(&self) -> &Domain {
                &self.held.handle.shared.domain
            }

            /// The earliest time at which the lease can expire. The monotonic clock stops while the
            /// machine is suspended, so this does not replace fencing.
            pub fn valid_until(&self) -> std::time::Instant {
                self.held.valid_until.into_std()
            }

            /// A lower bound on the remaining lease.
            pub fn time_left(&self) -> Duration {
                self.held
                    .valid_until
                    .saturating_duration_since(Instant::now())
            }

            /// Returns a future that completes when only `margin` is left until
            /// [`valid_until`](Self::valid_until), so that work can stop in time. It does not
            /// borrow the ticket.
            pub fn ending(&self, margin: Duration) -> impl Future<Output = ()> + Send + use<> {
                let valid_until = self.held.valid_until;
                let at = valid_until.checked_sub(margin).unwrap_or_else(Instant::now);
                sleep_until(at)
            }

            /// Releases the lock, retrying for up to 5 s. If the future is dropped, the release
            /// continues in the background.
            ///
            /// # Errors
            /// The release was not acknowledged, so the lock may stay held until its lease expires.
            pub async fn release(self) -> Result<Released, ReleaseError> {
                self.held.release().await
            }
        }
    };
}

held_methods!(Ticket);
held_methods!(TicketSet);

impl Ticket {
    pub(crate) fn new(key: Key, held: Held) -> Self {
        Self { key, held }
    }

    /// The key.
    pub fn key(&self) -> &str {
        self.key.as_str()
    }
}

impl TicketSet {
    pub(crate) fn new(held: Held) -> Self {
        Self { held }
    }

    /// The keys, in ascending order.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        let set = match &self.held.keys {
            Keys::Set(set) => Some(set.as_set()),
            Keys::One(_) => None,
        };
        // The keys came from `&str`, so the conversion cannot fail.
        set.into_iter()
            .flatten()
            .filter_map(|key| std::str::from_utf8(key).ok())
    }
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ticket")
            .field("key", &self.key)
            .field("token", &self.token())
            .field("time_left", &self.time_left())
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for TicketSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TicketSet")
            .field("keys", &self.keys().collect::<Vec<_>>())
            .field("token", &self.token())
            .field("time_left", &self.time_left())
            .finish_non_exhaustive()
    }
}

/// A grant that is released on drop.
pub(crate) struct Held {
    handle: Arc<Handle>,
    keys: Keys,
    token: u64,
    valid_until: Instant,
    /// Whether `Drop` must still release the grant.
    is_armed: bool,
}

impl Held {
    pub(crate) fn new(handle: &Arc<Handle>, keys: Keys, token: u64, valid_until: Instant) -> Self {
        Self {
            handle: Arc::clone(handle),
            keys,
            token,
            valid_until,
            is_armed: true,
        }
    }

    async fn release(self) -> Result<Released, ReleaseError> {
        let (handle, began) = (Arc::clone(&self.handle), Instant::now());
        let result = self.release_with_retries().await;
        handle
            .shared
            .report_timing(Outcome::of_release(&result), began);
        result
    }

    async fn release_with_retries(mut self) -> Result<Released, ReleaseError> {
        let retry_until = Instant::now() + RELEASE_TIMEOUT;
        let mut tries = 0;
        loop {
            let reason = match self.try_release(retry_until).await {
                Try::Done(result) => return result,
                Try::Again(reason) => reason,
            };
            let pause = retry_pause(tries, RELEASE_RETRY_MAX);
            tries += 1;
            if Instant::now() + pause >= retry_until || self.handle.shared.has_stopped() {
                // The retry period is over, so stop `Drop` from retrying the release in the
                // background.
                self.is_armed = false;
                return Err(ReleaseError::Unconfirmed(reason));
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn try_release(&mut self, retry_until: Instant) -> Try {
        let handle = Arc::clone(&self.handle);
        let shared = &*handle.shared;
        let attempt_by = retry_until.min(Instant::now() + RELEASE_ATTEMPT);
        let Some(link) = shared.pick() else {
            let changed = timeout_at(attempt_by, shared.changed.notified());
            let _ = changed.await;
            return Try::Again(match shared.has_stopped() {
                true => Unconfirmed::Closed,
                false => Unconfirmed::NotConnected(shared.links[0].last_problem()),
            });
        };
        let Some(permit) = Permit::take(&shared.budget) else {
            return Try::Again(Unconfirmed::QueueFull);
        };
        let job = Job::new(self.keys.clone(), self.token, retry_until, permit);
        let call = link.call(Body::Release(job), attempt_by);
        // From here on `call` is responsible for the release, even if this future is canceled. So
        // stop the ticket's `Drop` from sending a second release.
        self.is_armed = false;
        let result = call.await;
        let outcome = read(result);
        self.is_armed = matches!(outcome, Try::Again(_));
        outcome
    }
}

enum Try {
    Done(Result<Released, ReleaseError>),
    Again(Unconfirmed),
}

fn read(result: CallResult) -> Try {
    let reply = match result {
        CallResult::Reply { reply, .. } => reply,
        CallResult::Lost(_) | CallResult::Expired { .. } => {
            return Try::Again(Unconfirmed::NoReply);
        }
        CallResult::NotSent | CallResult::Full => return Try::Again(Unconfirmed::NoLeader),
    };
    if is_redirect(&reply) {
        return Try::Again(Unconfirmed::NoLeader);
    }
    match reply {
        Reply::Released { .. } | Reply::SetReleased { .. } => Try::Done(Ok(Released::Released)),
        Reply::NotFound { .. } => Try::Done(Ok(Released::NotCurrent)),
        Reply::Error { code, .. } => Try::Done(Err(ReleaseError::Rejected(code))),
        _ => Try::Again(Unconfirmed::NoReply),
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if self.is_armed {
            let keys = self.keys.clone();
            self.handle.shared.release_later(keys, self.token);
        }
    }
}
