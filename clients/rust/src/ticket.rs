//! Guards for held locks.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ticketing_protocol::extension::{Dismissal, MaxHolders};

use crate::Dismiss;
use crate::client::Handle;
use crate::config::Domain;
use crate::error::{LockLost, ReleaseError};
use crate::events::{Event, log};
use crate::key::{Key, Keys};
use crate::sans_io::{Grant, QueuePosition, Time};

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

/// A held lock. Like a `MutexGuard`, it releases the lock when it is dropped, so bind it to a variable.
///
/// A drop releases in the background, and reports a lost lock only to the hook. To get the result, use
/// [`scope`](Ticket::scope) or [`release`](Ticket::release).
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
            ///
            /// Keep the ticket while you use it. `acquire(..).await?.token()` drops the ticket, and so
            /// releases the lock. To keep only the token, call [`into_token`](Self::into_token).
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
                (self.held.handle.shared.runtime.epoch + self.held.grant.valid_until).into_std()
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
                let shared = Arc::clone(&self.held.handle.shared);
                async move { shared.runtime.sleep_until(at).await }
            }

            /// Runs `work` and then releases the lock. An unconfirmed release after work that ended
            /// in time is only logged. To dismiss waiters, the work calls
            /// [`dismiss_on_release`](Self::dismiss_on_release).
            ///
            /// # Errors
            /// The error of `work`, or else [`LockLost`] if the lock was lost before `work` ended.
            pub async fn scope<T, E: From<LockLost>>(
                self,
                work: impl AsyncFnOnce(&Self) -> Result<T, E>,
            ) -> Result<T, E> {
                let result = work(&self).await;
                let kept = self.held.end_scope().await;
                result.and_then(|value| kept.map(|()| value).map_err(E::from))
            }

            /// Releases the lock, retrying for up to 5 s. If the future is dropped, the release
            /// continues in the background.
            ///
            /// # Errors
            /// The release was not acknowledged, so the lock may stay held until its lease expires.
            pub async fn release(self) -> Result<Released, ReleaseError> {
                self.held.release(None).await
            }

            /// Returns the token and leaves the lock held, until its lease ends or any process
            /// calls [`Client::release`](crate::Client::release) or
            /// [`release_set`](crate::Client::release_set).
            #[must_use = "the lock cannot be released without its token"]
            pub fn into_token(mut self) -> u64 {
                self.held.detach();
                self.token()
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

    /// Like [`release`](Self::release), but first ends the wait of the key's dismissible acquires.
    /// `dismiss` is a reason, or a [`Dismiss`] that lasts. An expired ticket dismisses no waiter.
    ///
    /// # Errors
    /// As for `release`. Also if the reason or the duration is invalid.
    pub async fn release_and_dismiss(
        self,
        dismiss: impl Into<Dismiss<'_>>,
    ) -> Result<Released, ReleaseError> {
        self.held
            .dismiss(&[self.key.as_str()], dismiss.into())
            .await
    }

    /// Like [`release`](Self::release), but first ends a [lasting](Dismiss::lasting) dismissal of the key.
    ///
    /// # Errors
    /// As for `release`.
    pub async fn release_and_reopen(self) -> Result<Released, ReleaseError> {
        self.release_and_dismiss(Dismiss::REOPEN).await
    }

    /// Makes the end of [`scope`](Self::scope), or [`release`](Self::release), act like
    /// [`release_and_dismiss`](Self::release_and_dismiss), even if the work fails. The first
    /// successful call applies. A ticket that is dropped dismisses no waiter.
    ///
    /// # Errors
    /// The reason or the duration is invalid. The lock stays held.
    pub fn dismiss_on_release<'a>(
        &self,
        dismiss: impl Into<Dismiss<'a>>,
    ) -> Result<(), ReleaseError> {
        self.held
            .dismiss_on_release(&[self.key.as_str()], dismiss.into())
    }

    /// Like [`dismiss_on_release`](Self::dismiss_on_release), for
    /// [`release_and_reopen`](Self::release_and_reopen).
    pub fn reopen_on_release(&self) {
        // Nothing about it can be invalid.
        let _ = self.dismiss_on_release(Dismiss::REOPEN);
    }
}

impl TicketSet {
    pub(crate) fn new(held: Held) -> Self {
        Self { held }
    }

    /// The keys, in ascending order.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        let keys = self.held.keys.target().keys();
        // The keys came from `&str`, so the conversion cannot fail.
        keys.filter_map(|key| std::str::from_utf8(key).ok())
    }

    /// Like [`Ticket::release_and_dismiss`]: releases the whole set, and dismisses the waiters of `keys`,
    /// in any mode. If `keys` is empty, it stands for the set's exclusive keys.
    ///
    /// # Errors
    /// Also if `keys` has a key outside this set, or stands for no key.
    pub async fn release_and_dismiss<K: AsRef<str>>(
        self,
        keys: &[K],
        dismiss: impl Into<Dismiss<'_>>,
    ) -> Result<Released, ReleaseError> {
        self.held.dismiss(keys, dismiss.into()).await
    }

    /// Like [`Ticket::release_and_reopen`], for `keys`.
    ///
    /// # Errors
    /// As for [`release_and_dismiss`](Self::release_and_dismiss).
    pub async fn release_and_reopen<K: AsRef<str>>(
        self,
        keys: &[K],
    ) -> Result<Released, ReleaseError> {
        self.release_and_dismiss(keys, Dismiss::REOPEN).await
    }

    /// Like [`Ticket::dismiss_on_release`], for the waiters of `keys`.
    ///
    /// # Errors
    /// As for [`release_and_dismiss`](Self::release_and_dismiss).
    pub fn dismiss_on_release<'a, K: AsRef<str>>(
        &self,
        keys: &[K],
        dismiss: impl Into<Dismiss<'a>>,
    ) -> Result<(), ReleaseError> {
        self.held.dismiss_on_release(keys, dismiss.into())
    }

    /// Like [`Ticket::reopen_on_release`], for `keys`.
    ///
    /// # Errors
    /// As for [`release_and_dismiss`](Self::release_and_dismiss).
    pub fn reopen_on_release<K: AsRef<str>>(&self, keys: &[K]) -> Result<(), ReleaseError> {
        self.dismiss_on_release(keys, Dismiss::REOPEN)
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
    max_holders: MaxHolders,
    /// For a release that names no dismissal of its own.
    dismissal: OnceLock<Box<Dismissal>>,
    /// Set while `Drop` must still release the grant.
    hold: Option<Hold>,
}

impl Held {
    pub(crate) fn new(
        handle: &Arc<Handle>,
        keys: Keys,
        grant: Grant,
        max_holders: MaxHolders,
        now: Time,
    ) -> Self {
        Self {
            handle: Arc::clone(handle),
            keys,
            grant,
            max_holders,
            dismissal: OnceLock::new(),
            hold: Some(Hold {
                start: now,
                end: now,
                valid_until: grant.valid_until,
            }),
        }
    }

    fn time_left(&self) -> Duration {
        self.grant
            .valid_until
            .saturating_sub(self.handle.shared.now())
    }

    fn detach(&mut self) {
        if let Some(hold) = self.hold.take() {
            let shared = &self.handle.shared;
            shared.emit(|| {
                let hold = hold.until(shared.now());
                let outcome = if hold.is_lost(None) {
                    "lost"
                } else {
                    "detached"
                };
                hold.event(&self.keys, outcome)
            });
        }
    }

    async fn end_scope(self) -> Result<(), LockLost> {
        let (hold, now, keys) = (self.hold, self.handle.shared.now(), self.keys.clone());
        let result = self.release(None).await;
        if hold.is_some_and(|it| it.until(now).is_lost(result.as_ref().ok())) {
            return Err(LockLost {
                keys: keys.to_vec(),
            });
        }
        if let Err(error) = result {
            log!(WARN, %keys, %error, "release failed");
        }
        Ok(())
    }

    async fn dismiss<K: AsRef<str>>(
        self,
        keys: &[K],
        dismiss: Dismiss<'_>,
    ) -> Result<Released, ReleaseError> {
        let dismissal = self.keys.dismissal(self.max_holders, keys, dismiss)?;
        self.release(Some(&dismissal)).await
    }

    fn dismiss_on_release<K: AsRef<str>>(
        &self,
        keys: &[K],
        dismiss: Dismiss<'_>,
    ) -> Result<(), ReleaseError> {
        let dismissal = self.keys.dismissal(self.max_holders, keys, dismiss)?;
        self.dismissal.get_or_init(|| Box::new(dismissal));
        Ok(())
    }

    async fn release(mut self, dismissal: Option<&Dismissal>) -> Result<Released, ReleaseError> {
        let dismissal = dismissal.or(self.dismissal.get().map(Box::as_ref));
        let (shared, token) = (&self.handle.shared, self.grant.token);
        shared
            .release(&self.keys, token, dismissal, &mut self.hold)
            .await
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if let Some(hold) = self.hold {
            let shared = &self.handle.shared;
            let (now, keys, token) = (shared.now(), self.keys.clone(), self.grant.token);
            shared.update(|state| {
                let release = state.core.release_or_count(now, keys, token);
                state.track(release, &self.keys, hold.until(now));
            });
        }
    }
}

/// The time for which a caller had a ticket.
#[derive(Clone, Copy)]
pub(crate) struct Hold {
    start: Time,
    end: Time,
    valid_until: Time,
}

impl Hold {
    pub(crate) fn until(self, end: Time) -> Self {
        Self { end, ..self }
    }

    /// `released` is `None` if the release failed.
    pub(crate) fn outcome(self, released: Option<&Released>) -> &'static str {
        match released {
            _ if self.is_lost(released) => "lost",
            Some(_) => "released",
            None => "unconfirmed",
        }
    }

    pub(crate) fn event(self, keys: &Keys, outcome: &'static str) -> Event {
        Event::LockEnded {
            keys: keys.to_vec(),
            outcome,
            hold: self.end.saturating_sub(self.start),
        }
    }

    /// The rule of `docs/reference/clients.md`.
    fn is_lost(self, released: Option<&Released>) -> bool {
        match released {
            Some(Released::Released) => false,
            Some(Released::NotCurrent) => true,
            Some(Released::NotCurrentAfterRetry) | None => self.end >= self.valid_until,
        }
    }
}
