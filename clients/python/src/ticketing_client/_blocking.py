"""The interface for threads.

Callers wait on a `SimpleQueue`, which is written in C, so a signal cannot leave it locked.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from queue import Empty, SimpleQueue

from ._base import READY_POLL_S, BaseClient, BaseTicket
from ._calls import Acquire
from ._errors import UnconfirmedReleaseError
from ._wire import Keys


class Client(BaseClient):
    """A blocking client. Share one between all threads. It also works after `fork`."""

    def acquire(
        self,
        keys: str | Iterable[str],
        *,
        lease: float,
        wait: float = 0,
        min_work: float = 0,
        on_queued: Callable[[int], object] | None = None,
    ) -> Ticket:
        """Acquire a lock. Any exception, including `KeyboardInterrupt`, cancels the acquire.

        Args:
            keys: One key, or up to 16 to acquire atomically. A key is 1 to 128 bytes of UTF-8
                without space, LF or CR.
            lease: Seconds for which the lock may be held, counted from the grant: 1 to 250,
                rounded up. Leases cannot be renewed.
            wait: Seconds to wait in the queue, at most 255. The default of 0 tries once.
            min_work: Seconds that your work needs. A grant with less of its lease left is released
                and reported as not acquired.
            on_queued: Called on this thread with the approximate number of waiters ahead, when the
                acquire joins the wait queue or rejoins it after a resume.

        Raises:
            NotAcquiredError: The lock was definitely not acquired.
            IndeterminateError: The outcome is unknown. Do not enter the critical section.
            InvalidArgumentError: An argument is invalid, or every server rejects this client.
        """
        call = Acquire(Keys(keys), time.monotonic(), lease, wait, min_work)
        events: SimpleQueue[int | None] = SimpleQueue()
        call.listeners.append(events.put)
        call.reports_position = on_queued is not None
        driver = self._started()
        try:
            driver.submit(driver.core.acquire, call)
            while (ahead := events.get()) is not None and on_queued:
                on_queued(ahead)
            return Ticket(self, driver, call)
        except BaseException:
            driver.submit(driver.core.abandon, call)
            raise

    def ready(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for a connection, to check the settings at startup.

        Raises:
            NotAcquiredError: No server was reachable, or the client is closed.
            InvalidArgumentError: Every server rejects this client.
        """
        deadline = time.monotonic() + timeout
        while not self._is_ready(deadline):
            time.sleep(READY_POLL_S)

    def close(self) -> None:
        """Fail and cancel pending acquires, and wait up to 5 s for pending releases.

        Release your tickets first, or their locks stay held until their leases end.
        """
        if driver := self._start_close():
            driver.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Ticket(BaseTicket):
    """A held lock. Leaving its `with` block releases it, and so does garbage collection."""

    def release(self) -> bool:
        """Release the lock, waiting up to 5 s. Further calls give the same result.

        Returns:
            False if the token was no longer current: the lease had expired, or the reply to an
            earlier attempt was lost. In a forked child, this does nothing and returns False.

        Raises:
            UnconfirmedReleaseError: No definite reply arrived. A `with` block only logs this.
        """
        if self._driver.is_inherited():
            return False
        done: SimpleQueue[int | None] = SimpleQueue()
        self._start_release(done.put)
        done.get()
        return self._release_result()

    def ending(self, margin: float = 0) -> None:
        """Block until at most `margin` seconds of the lease are left, or until the release."""
        released: SimpleQueue[int | None] = SimpleQueue()
        self._ending_listeners.append(released.put)
        try:
            with suppress(Empty):
                released.get(timeout=max(0, self.time_left() - margin))
        finally:
            self._ending_listeners.remove(released.put)

    def __enter__(self) -> Ticket:
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.release()
        except UnconfirmedReleaseError:
            # The block's work is done, so a failed release must not make it look failed.
            pass
        except BaseException:
            # A signal may have arrived before the release was queued.
            self._start_release(None)
            raise
