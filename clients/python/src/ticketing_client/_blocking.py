"""The interface for threads and greenlets."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ._arguments import Duration, Keys, KeysLike
from ._base import BaseClient, BaseTicket
from ._calls import Acquire, QueuePosition
from ._mailbox import run
from ._runtime import now


class Client(BaseClient):
    """A blocking client. Share one between all threads or greenlets. It also works after `fork`."""

    def acquire(
        self,
        keys: KeysLike,
        *,
        lease: Duration,
        wait: Duration = 0,
        min_work: Duration = 0,
        dismissible: bool = False,
        on_queued: Callable[[QueuePosition], object] | None = None,
    ) -> Ticket:
        """Acquire a lock. Any exception, including `KeyboardInterrupt`, cancels the acquire.

        Args:
            keys: One key, or up to 16 to acquire atomically. A key is 1 to 128 bytes of UTF-8
                without space, LF or CR. It is exclusive unless wrapped in `Shared` or `Permits`.
            lease: How long the lock may be held, counted from the grant: 1 to 250 s, rounded up.
                Leases cannot be renewed.
            wait: How long to wait in the queue, at most 255 s. The default of 0 tries once.
            min_work: The time that your work needs. A grant with less of its lease left is released
                and reported as not acquired.
            dismissible: Whether a holder may end this wait with `Ticket.release_and_dismiss`.
            on_queued: Called on this thread when the acquire joins the wait queue or resumes, and
                then at most once a second as its position changes. It gets the newest position, and
                skips older ones if callbacks are slow or thousands of calls wait.

        Raises:
            NotAcquiredError: The lock was definitely not acquired.
            IndeterminateError: The outcome is unknown. Do not enter the critical section.
            InvalidArgumentError: An argument is invalid, or every server rejects this client.
        """
        call = Acquire(Keys(keys), now(), lease, wait, min_work, dismissible)
        try:
            return run(self._acquire(Ticket, call, on_queued))
        except BaseException:
            # A signal may have arrived after the ticket was created.
            if self._backend and call.release:
                self._backend.abandon(call)
            raise

    def release(self, keys: KeysLike, token: int) -> bool:
        """Release the lock that `token` holds on `keys`, whichever process acquired it.

        The result and the errors are those of `Ticket.release`. `keys` must be the whole key set.
        """
        return run(self._release(keys, token))

    def ready(self, timeout: Duration) -> None:
        """Wait up to `timeout` for a connection, to check the settings at startup.

        Raises:
            NotAcquiredError: No server was reachable, or the client is closed.
            InvalidArgumentError: Every server rejects this client.
        """
        run(self._ready(timeout))

    def close(self) -> None:
        """Fail pending acquires, and wait up to 5 s for pending releases and 1 s for the hook.

        Release your tickets first, or their locks stay held until their leases end.
        """
        run(self._close())

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Ticket(BaseTicket):
    """A held lock. Leaving its `with` block releases it; garbage collection does not.

    A block that ends normally raises `LockLostError` if the lock was lost before its release, even
    if the block itself released it.
    """

    def release(self) -> bool:
        """Release the lock, waiting up to 5 s. Further calls give the same result.

        Returns:
            False if the token was no longer current: the lease had expired, or the reply to an
            earlier attempt was lost. In a forked child, this only returns False.

        Raises:
            UnconfirmedReleaseError: No definite reply arrived.
            InvalidArgumentError: The ticket is detached, or the server rejected the release.
        """
        return run(self._release())

    def release_and_dismiss(
        self, reason: str, keys: str | Iterable[str] | None = None, *, duration: Duration = 0
    ) -> bool:
        """Like `release`, but the dismissible waiters get `DismissedError` in place of the lock.

        Args:
            reason: 1 to 64 bytes of UTF-8 without control characters, such as "sold out".
            keys: The keys whose waiters to dismiss, in any mode. The default is a single key, or a
                set's exclusive keys.
            duration: For how long new acquires are dismissed too, at most 60 s.
                `release_and_reopen` or a leader change ends that early.

        Raises:
            InvalidArgumentError: An argument is invalid. The lock is released without a dismissal.
        """
        return run(self._dismiss(lambda held: held.dismissal(reason, keys, duration)))

    def release_and_reopen(self, keys: str | Iterable[str] | None = None) -> bool:
        """Like `release`, but first end a lasting dismissal, as after a refund.

        `keys` and the errors are those of `release_and_dismiss`.
        """
        return run(self._dismiss(lambda held: held.reopening(keys)))

    def ending(self, margin: Duration = 0) -> None:
        """Block until at most `margin` of the lease is left, or until the release."""
        run(self._ending(margin))

    def __enter__(self) -> Ticket:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        try:
            run(self._exit(error_type is not None))
        except BaseException:
            # A signal may have arrived before the release was queued.
            self._hold.release_in_background()
            raise
