//! The public client.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ticketing_protocol::extension::Dismissal;
use tracing::Instrument;

use crate::MaxHolders;
use crate::config::{Builder, ConfigError, ConfigFile, Domain};
use crate::driver::task::Task;
use crate::driver::{OnQueued, Shared};
use crate::error::{AcquireError, InvalidArgument, LinkError, NotAcquired, ReleaseError};
use crate::events::{Event, LOGGER};
use crate::key::{Key, Keys};
use crate::options::{AcquireOptions, Dismiss, NamedAttempt};
use crate::sans_io::{Core, Mode, QueuePosition, Time};
use crate::stats::{LinkStatus, Stats};
use crate::ticket::{Held, Released, Ticket, TicketSet};

/// How long closing the client waits for the hook and the logger.
const EVENT_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Stands in for longer timeouts, which would overflow the clock.
const FOREVER: Duration = Duration::from_secs(u32::MAX as u64);

/// A client of one server or cluster. Clones are cheap and share connections.
///
/// When the last clone and the last ticket are dropped, it finishes pending releases for up to 5 s
/// and disconnects.
#[derive(Clone)]
pub struct Client {
    pub(crate) handle: Arc<Handle>,
}

/// Closes the client when dropped.
pub(crate) struct Handle {
    pub(crate) shared: Arc<Shared>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.start_close();
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("domain", &self.domain())
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Loads a `client.toml` and starts connecting. `TICKETING_CLIENT_TOKEN` overrides its token
    /// file. Use [`ConfigFile`] to change other settings first.
    ///
    /// # Errors
    /// The first configuration problem found.
    pub fn from_config_file(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        ConfigFile::load(path)?
            .builder()?
            .token_from_env()
            .connect()
    }

    /// Configures a client of a single server at `host:port`, with one active and one standby
    /// connection.
    pub fn single(address: impl Into<String>) -> Builder {
        Builder::new(vec![address.into()], None)
    }

    /// Configures a client of a cluster, given any of its addresses and the output of
    /// `ticketing cluster fingerprint`. The client discovers the other nodes.
    pub fn cluster<A: Into<String>>(
        addresses: impl IntoIterator<Item = A>,
        fingerprint: impl Into<String>,
    ) -> Builder {
        let addresses = addresses.into_iter().map(Into::into).collect();
        Builder::new(addresses, Some(fingerprint.into()))
    }

    /// Acquires `key`. Dropping the future cancels the acquire. See the [crate
    /// documentation](crate#guarantees) for retries.
    ///
    /// # Errors
    /// An [`AcquireError`], at most 0.5 s after the wait ends, or within 5 s if the wait is zero,
    /// unless the client is behind.
    pub async fn acquire(
        &self,
        key: impl Into<Key>,
        options: AcquireOptions,
    ) -> Result<Ticket, AcquireError> {
        let key = key.into();
        let held = self.acquire_timed(Keys::one(key.clone())?, options, None);
        Ok(Ticket::new(key, held.await?))
    }

    /// Like [`acquire`](Client::acquire), and calls `on_queued` when the acquire joins the wait
    /// queue or rejoins it after a resume, and then at most once a second as its position changes. A
    /// call is skipped if a newer position or the result has arrived already. Waiters take turns, and
    /// their callbacks together get at most half of one thread's time.
    ///
    /// # Errors
    /// As for [`acquire`](Client::acquire).
    pub async fn acquire_with_position(
        &self,
        key: impl Into<Key>,
        options: AcquireOptions,
        mut on_queued: impl FnMut(QueuePosition) + Send,
    ) -> Result<Ticket, AcquireError> {
        let key = key.into();
        let held = self.acquire_timed(Keys::one(key.clone())?, options, Some(&mut on_queued));
        Ok(Ticket::new(key, held.await?))
    }

    /// Acquires 2 to 16 keys atomically, with one token and one lease. Their order does not matter.
    ///
    /// # Errors
    /// As for [`acquire`](Client::acquire).
    pub async fn acquire_set<K: AsRef<str>>(
        &self,
        keys: &[K],
        options: AcquireOptions,
    ) -> Result<TicketSet, AcquireError> {
        let held = self.acquire_timed(Keys::set(keys)?, options, None);
        Ok(TicketSet::new(held.await?))
    }

    /// Like [`acquire_with_position`](Client::acquire_with_position), for a key set.
    ///
    /// # Errors
    /// As for [`acquire`](Client::acquire).
    pub async fn acquire_set_with_position<K: AsRef<str>>(
        &self,
        keys: &[K],
        options: AcquireOptions,
        mut on_queued: impl FnMut(QueuePosition) + Send,
    ) -> Result<TicketSet, AcquireError> {
        let held = self.acquire_timed(Keys::set(keys)?, options, Some(&mut on_queued));
        Ok(TicketSet::new(held.await?))
    }

    /// Like [`acquire_set`](Client::acquire_set), with a mode for each key in place of the one in
    /// `options`.
    ///
    /// # Errors
    /// As for [`acquire`](Client::acquire).
    pub async fn acquire_mixed<K: AsRef<str>>(
        &self,
        keys: &[(K, MaxHolders)],
        options: AcquireOptions,
    ) -> Result<TicketSet, AcquireError> {
        let held = self.acquire_timed(Keys::mixed(keys)?, options, None);
        Ok(TicketSet::new(held.await?))
    }

    /// Like [`acquire_with_position`](Client::acquire_with_position), with a mode for each key.
    ///
    /// # Errors
    /// As for [`acquire`](Client::acquire).
    pub async fn acquire_mixed_with_position<K: AsRef<str>>(
        &self,
        keys: &[(K, MaxHolders)],
        options: AcquireOptions,
        mut on_queued: impl FnMut(QueuePosition) + Send,
    ) -> Result<TicketSet, AcquireError> {
        let held = self.acquire_timed(Keys::mixed(keys)?, options, Some(&mut on_queued));
        Ok(TicketSet::new(held.await?))
    }

    /// Ends the hold of `key` that has `token`, whichever process acquired it. See
    /// [`Ticket::into_token`].
    ///
    /// # Errors
    /// As for [`Ticket::release`]. Also if the key or token is invalid, or the token holds a key set.
    pub async fn release(&self, key: impl Into<Key>, token: u64) -> Result<Released, ReleaseError> {
        self.release_keys(Keys::one(key.into())?, token, None).await
    }

    /// Like [`release`](Client::release), for all the keys of a set, in any order.
    ///
    /// # Errors
    /// As for `release`, or the token holds a different set.
    pub async fn release_set<K: AsRef<str>>(
        &self,
        keys: &[K],
        token: u64,
    ) -> Result<Released, ReleaseError> {
        self.release_keys(Keys::set(keys)?, token, None).await
    }

    /// Releases one key or a key set by its token, like [`TicketSet::release_and_dismiss`].
    ///
    /// # Errors
    /// As for [`release_set`](Client::release_set). Also if the reason or the duration is invalid, or
    /// `dismissed` is not part of `keys`.
    pub async fn release_and_dismiss<K: AsRef<str>>(
        &self,
        keys: &[K],
        token: u64,
        dismissed: &[K],
        dismiss: impl Into<Dismiss<'_>>,
    ) -> Result<Released, ReleaseError> {
        let keys = Keys::one_or_set(keys)?;
        let dismissal = keys.dismissal(MaxHolders::EXCLUSIVE, dismissed, dismiss.into())?;
        self.release_keys(keys, token, Some(&dismissal)).await
    }

    /// Releases one key or a key set by its token, like [`TicketSet::release_and_reopen`].
    ///
    /// # Errors
    /// As for [`release_and_dismiss`](Client::release_and_dismiss).
    pub async fn release_and_reopen<K: AsRef<str>>(
        &self,
        keys: &[K],
        token: u64,
        reopened: &[K],
    ) -> Result<Released, ReleaseError> {
        self.release_and_dismiss(keys, token, reopened, Dismiss::REOPEN)
            .await
    }

    /// Ends the earlier attempts of a named acquire, whether they wait or hold `keys`.
    #[doc(hidden)]
    pub async fn cancel_named<K: AsRef<str>>(
        &self,
        keys: &[K],
        attempt: NamedAttempt,
    ) -> Result<(), ReleaseError> {
        self.handle
            .shared
            .cancel_named(&Keys::one_or_set(keys)?, attempt)
            .await
    }

    /// Like [`acquire_mixed_with_position`](Client::acquire_mixed_with_position), for validated keys,
    /// of which there may be just one.
    #[doc(hidden)]
    pub async fn acquire_keys(
        &self,
        keys: Keys,
        options: AcquireOptions,
        mut on_queued: impl FnMut(QueuePosition) + Send,
    ) -> Result<TicketSet, AcquireError> {
        Ok(TicketSet::new(
            self.acquire_timed(keys, options, Some(&mut on_queued))
                .await?,
        ))
    }

    /// Waits up to `timeout` for a connection. Optional, but useful for checking the configuration
    /// at startup.
    ///
    /// # Errors
    /// The last connection error. Fails immediately if every server rejects this client.
    pub async fn ready(&self, timeout: Duration) -> Result<(), LinkError> {
        let shared = &self.handle.shared;
        let is_settled =
            |core: &Core| core.route().is_some() || core.is_refused() || core.is_closed();
        let deadline = shared.now() + timeout.min(FOREVER);
        shared
            .runtime
            .timeout_at(deadline, shared.wait_until(is_settled))
            .await;
        let core = &shared.lock().core;
        match core.route() {
            Some(_) if !core.is_closed() => Ok(()),
            _ => Err(core.problem()),
        }
    }

    /// Why this client cannot reach a leader or its single server now, if it cannot. Followers are
    /// enough for [`ready`](Client::ready), but they grant no locks. Elections cause brief problems.
    /// A node does not announce that it has lost its majority, so only the next call reveals that.
    pub fn leader_problem(&self) -> Option<LinkError> {
        self.handle.shared.lock().core.leader_problem()
    }

    /// Returns the client's counters and gauges.
    pub fn stats(&self) -> Stats {
        self.handle.shared.lock().core.stats()
    }

    /// Returns the status of each connection.
    pub fn links(&self) -> Vec<LinkStatus> {
        self.handle.shared.lock().core.links()
    }

    /// Identifies the server or cluster that issues this client's fencing tokens.
    ///
    /// `None` while a single server is not connected; see [`ready`](Client::ready).
    pub fn domain(&self) -> Option<Domain> {
        let shared = &self.handle.shared;
        match shared.settings.mode {
            Mode::Cluster => Some(Domain::Cluster(shared.settings.fingerprint.into())),
            Mode::Single => shared
                .lock()
                .core
                .cluster_id()
                .map(|id| shared.settings.domain(id)),
        }
    }

    /// Closes the client and all its clones. Pending acquires fail and are canceled. Waits up to
    /// 5 s for pending releases and cancellations, and up to 1 s for the hook. Release your tickets
    /// before calling this.
    pub async fn close(&self) {
        let shared = &self.handle.shared;
        shared.start_close();
        shared.wait_until(Core::is_stopped).await;
        let flushed = async {
            if let Some(hook) = &shared.settings.on_event {
                hook.worker.flush().await;
            }
            LOGGER.flush().await;
        };
        shared
            .runtime
            .real_timeout(EVENT_FLUSH_TIMEOUT, flushed)
            .await;
    }

    pub(crate) fn start(shared: Shared) -> Self {
        let shared = Arc::new(shared);
        shared.runtime.handle.spawn(Task::new(Arc::clone(&shared)));
        Self {
            handle: Arc::new(Handle { shared }),
        }
    }

    async fn release_keys(
        &self,
        keys: Keys,
        token: u64,
        dismissal: Option<&Dismissal>,
    ) -> Result<Released, ReleaseError> {
        if token == 0 {
            return Err(InvalidArgument::ZeroToken.into());
        }
        self.handle
            .shared
            .release(&keys, token, dismissal, &mut None)
            .await
    }

    async fn acquire_timed(
        &self,
        keys: Keys,
        mut options: AcquireOptions,
        on_queued: OnQueued<'_>,
    ) -> Result<Held, AcquireError> {
        let shared = &self.handle.shared;
        let called_at = shared.now();
        options.watches_position.get_or_insert(on_queued.is_some());
        options.checked_lease_s()?;
        let mut report = shared.settings.on_event.as_ref().map(|_| Report {
            shared,
            keys: keys.clone(),
            called_at,
            outcome: "canceled",
        });
        let span = tracing::debug_span!("acquire", %keys, ?options);
        let result = self
            .acquire_held(called_at, keys, options, on_queued)
            .instrument(span)
            .await;
        if let Some(report) = &mut report {
            report.outcome = result
                .as_ref()
                .map_or_else(AcquireError::outcome, |_| "acquired");
        }
        result
    }

    async fn acquire_held(
        &self,
        called_at: Time,
        keys: Keys,
        options: AcquireOptions,
        on_queued: OnQueued<'_>,
    ) -> Result<Held, AcquireError> {
        let shared = &self.handle.shared;
        let _permit = match shared.pending.try_acquire() {
            Ok(permit) => permit,
            Err(_) => {
                let deadline = called_at + options.send_window();
                shared
                    .runtime
                    .timeout_at(deadline, shared.pending.acquire())
                    .await
                    .ok_or(AcquireError::NotAcquired(NotAcquired::ClientFull))?
                    .map_err(|_| AcquireError::NotAcquired(NotAcquired::Closed))?
            }
        };
        let grant = shared.acquire(called_at, &keys, options, on_queued).await?;
        let now = shared.now();
        let (left, needed) = (grant.valid_until.saturating_sub(now), options.min_work);
        if left.is_zero() || left < needed {
            shared.update(|state| state.core.release_in_background(now, keys, grant.token));
            return Err(AcquireError::NotAcquired(NotAcquired::LeaseTooShort {
                left,
                needed,
            }));
        }
        Ok(Held::new(
            &self.handle,
            keys,
            grant,
            options.max_holders()?,
            now,
        ))
    }
}

/// Reports an acquire to the hook when it returns or its future is dropped.
struct Report<'a> {
    shared: &'a Shared,
    keys: Keys,
    called_at: Time,
    outcome: &'static str,
}

impl Drop for Report<'_> {
    fn drop(&mut self) {
        self.shared.emit(|| Event::AcquireEnded {
            keys: self.keys.to_vec(),
            outcome: self.outcome,
            wait: self.shared.now().saturating_sub(self.called_at),
        });
    }
}
