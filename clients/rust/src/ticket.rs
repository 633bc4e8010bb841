//! Guards for held locks.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use ticketing_protocol::extension::Target;
use tokio::time::sleep_until;

use crate::client::Handle;
use crate::config::Domain;
use crate::error::{ReleaseError, Unconfirmed};
use crate::key::{Key, Keys};
use crate::limits::{RELEASE_RETRY_MAX, RELEASE_TIMEOUT};
use crate::sans_io::{Grant, QueuePosition};
use crate::timing::Outcome;

/// The result of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Released {
    /// The lock was released.
    Released,
    /// The token was no longer current: the lease had expired, or an operator released the lock.
    NotCurrent,
    /// The token was no longer current, possibly because an earlier attempt of this release
    /// succeeded and its reply was lost.
    NotCurrentAfterRetry,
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
                self.held.grant.token
            }

            /// The position at which the acquire first joined the wait queue, if it had to wait.
            pub fn queue_position(&self) -> Option<QueuePosition> {
                self.held.grant.position
            }

            /// How many times the acquire was sent, including redirects and resumes.
            pub fn attempts(&self) -> u32 {
                self.held.grant.attempt
            }

            /// Identifies the server or cluster that issued the token.
            pub fn domain(&self) -> Domain {
                self.held
                    .handle
                    .shared
                    .settings
                    .domain(self.held.grant.cluster_id)
            }

            /// The earliest time at which the lease can expire. The monotonic clock stops while the
            /// machine is suspended, so this does not replace fencing.
            pub fn valid_until(&self) -> std::time::Instant {
                (self.held.handle.shared.epoch + self.held.grant.valid_until).into_std()
            }

            /// A lower bound on the remaining lease.
            pub fn time_left(&self) -> Duration {
                self.held.time_left()
            }

            /// Returns a future that completes when only `margin` is left until
            /// [`valid_until`](Self::valid_until), so that work can stop in time. It does not
            /// borrow the ticket.
            pub fn ending(&self, margin: Duration) -> impl Future<Output = ()> + Send + use<> {
                let at = self.held.grant.valid_until.saturating_sub(margin);
                sleep_until(self.held.handle.shared.epoch + at)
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
        let set = match self.held.keys.target() {
            Target::Set(set) => Some(set),
            Target::Key(_) => None,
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
    grant: Grant,
    /// Whether `Drop` must still release the grant.
    is_armed: bool,
}

impl Held {
    pub(crate) fn new(handle: &Arc<Handle>, keys: Keys, grant: Grant) -> Self {
        Self {
            handle: Arc::clone(handle),
            keys,
            grant,
            is_armed: true,
        }
    }

    pub(crate) fn time_left(&self) -> Duration {
        self.grant
            .valid_until
            .saturating_sub(self.handle.shared.now())
    }

    async fn release(mut self) -> Result<Released, ReleaseError> {
        let shared = &self.handle.shared;
        let called_at = shared.now();
        loop {
            // The core completes a release that it has accepted, even if this future is dropped.
            self.is_armed = false;
            let result = shared
                .release(called_at, &self.keys, self.grant.token)
                .await;
            self.is_armed = matches!(
                result,
                Err(ReleaseError::Unconfirmed(Unconfirmed::QueueFull))
            );
            if !self.is_armed || shared.now() + RELEASE_RETRY_MAX >= called_at + RELEASE_TIMEOUT {
                shared.report_timing(Outcome::of_release(&result), called_at);
                return result;
            }
            tokio::time::sleep(RELEASE_RETRY_MAX).await;
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if self.is_armed {
            let shared = &self.handle.shared;
            let (now, keys, token) = (shared.now(), self.keys.clone(), self.grant.token);
            shared.update(|state| state.core.release_in_background(now, keys, token));
        }
    }
}
