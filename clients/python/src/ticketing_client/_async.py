"""The interface for asyncio."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Generator, Iterable
from contextlib import suppress
from typing import Any

from ._base import READY_POLL_S, BaseClient, BaseTicket
from ._calls import Acquire
from ._errors import UnconfirmedReleaseError
from ._wire import Keys

_OnQueued = Callable[[int], object] | None


class AsyncClient(BaseClient):
    """An asyncio client. It works from any event loop, and also after `fork`."""

    def acquire(
        self,
        keys: str | Iterable[str],
        *,
        lease: float,
        wait: float = 0,
        min_work: float = 0,
        on_queued: Callable[[int], object] | None = None,
    ) -> PendingTicket:
        """Acquire a lock with `async with` or `await`. Canceling the task cancels the acquire.

        The arguments and errors are those of `Client.acquire`. `on_queued` runs on the event loop.
        """
        return PendingTicket(self._acquire(keys, lease, wait, min_work, on_queued))

    async def ready(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for a connection, like `Client.ready`."""
        deadline = time.monotonic() + timeout
        while not self._is_ready(deadline):
            await asyncio.sleep(READY_POLL_S)

    async def aclose(self) -> None:
        """Close the client, like `Client.close`."""
        if driver := self._start_close():
            await asyncio.to_thread(driver.close)

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def _acquire(
        self,
        keys: str | Iterable[str],
        lease: float,
        wait: float,
        min_work: float,
        on_queued: _OnQueued,
    ) -> AsyncTicket:
        call = Acquire(Keys(keys), time.monotonic(), lease, wait, min_work)
        listener = _LoopListener(on_queued)
        call.listeners.append(listener)
        call.reports_position = on_queued is not None
        driver = self._started()
        try:
            driver.submit(driver.core.acquire, call)
            await listener.done
            return AsyncTicket(self, driver, call)
        except BaseException:
            driver.submit(driver.core.abandon, call)
            raise


class AsyncTicket(BaseTicket):
    """A held lock. Leaving its `async with` block releases it, and so does garbage collection."""

    async def release(self) -> bool:
        """Release the lock, like `Ticket.release`. Canceling the task does not stop the release."""
        if self._driver.is_inherited():
            return False
        listener = _LoopListener()
        self._start_release(listener)
        await listener.done
        return self._release_result()

    async def ending(self, margin: float = 0) -> None:
        """Wait until at most `margin` seconds of the lease are left, or until the release."""
        released = _LoopListener()
        self._ending_listeners.append(released)
        try:
            await asyncio.wait([released.done], timeout=self.time_left() - margin)
        finally:
            self._ending_listeners.remove(released)

    async def __aenter__(self) -> AsyncTicket:
        return self

    async def __aexit__(self, *_: object) -> None:
        # The block's work is done, so a failed release must not make it look failed.
        with suppress(UnconfirmedReleaseError):
            await self.release()


class PendingTicket(Coroutine[Any, Any, AsyncTicket]):
    """The coroutine that `AsyncClient.acquire` returns. It also supports `async with`."""

    __slots__ = ("_acquire", "_ticket")

    def __init__(self, acquire: Coroutine[Any, Any, AsyncTicket]) -> None:
        self._acquire = acquire

    def send(self, value: Any) -> Any:
        return self._acquire.send(value)

    def throw(self, *exception: Any) -> Any:
        return self._acquire.throw(*exception)

    def close(self) -> None:
        self._acquire.close()

    def __await__(self) -> Generator[Any, None, AsyncTicket]:
        return self._acquire.__await__()

    async def __aenter__(self) -> AsyncTicket:
        self._ticket = await self._acquire
        return self._ticket

    async def __aexit__(self, *_: object) -> None:
        await self._ticket.__aexit__()


class _LoopListener:
    """Forwards a call's events from the I/O thread to the running event loop."""

    __slots__ = ("_on_queued", "done")

    def __init__(self, on_queued: _OnQueued = None) -> None:
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._on_queued = on_queued

    def __call__(self, ahead: int | None) -> None:
        # A closed loop raises RuntimeError, which must not end the I/O thread.
        with suppress(RuntimeError):
            self.done.get_loop().call_soon_threadsafe(self._deliver, ahead)

    def _deliver(self, ahead: int | None) -> None:
        if self.done.done():
            return
        if ahead is None:
            self.done.set_result(None)
        elif self._on_queued:
            try:
                self._on_queued(ahead)
            except Exception as error:
                self.done.set_exception(error)
