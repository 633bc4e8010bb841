"""The interface for asyncio."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator, Iterable
from typing import Any

from ._arguments import Duration, Keys, KeysLike
from ._base import BaseClient, BaseTicket
from ._calls import Acquire, QueuePosition
from ._loop import run_async
from ._runtime import now


class AsyncClient(BaseClient):
    """An asyncio client. It works from any event loop, and also after `fork`."""

    def acquire(
        self,
        keys: KeysLike,
        *,
        lease: Duration,
        wait: Duration = 0,
        min_work: Duration = 0,
        dismissible: bool = False,
        on_queued: Callable[[QueuePosition], object] | None = None,
    ) -> PendingTicket:
        """Acquire a lock with `async with` or `await`. Canceling the task cancels the acquire.

        The arguments and errors are those of `Client.acquire`. `on_queued` runs on the event loop.
        """
        return PendingTicket(self._run_acquire(keys, lease, wait, min_work, dismissible, on_queued))

    async def release(self, keys: KeysLike, token: int) -> bool:
        """Release by keys and token, like `Client.release`."""
        return await run_async(self._release(keys, token))

    async def ready(self, timeout: Duration) -> None:
        """Wait up to `timeout` for a connection, like `Client.ready`."""
        await run_async(self._ready(timeout))

    async def aclose(self) -> None:
        """Close the client, like `Client.close`."""
        await run_async(self._close())

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def _run_acquire(
        self,
        keys: KeysLike,
        lease: Duration,
        wait: Duration,
        min_work: Duration,
        dismissible: bool,
        on_queued: Callable[[QueuePosition], object] | None,
    ) -> AsyncTicket:
        call = Acquire(Keys(keys), now(), lease, wait, min_work, dismissible)
        return await run_async(self._acquire(AsyncTicket, call, on_queued))


class AsyncTicket(BaseTicket):
    """A held lock. Leaving its `async with` block releases it; garbage collection does not.

    A block that ends normally raises `LockLostError` if the lock was lost before its release, even
    if the block itself released it.
    """

    async def release(self) -> bool:
        """Release the lock, like `Ticket.release`. Canceling the task does not stop the release."""
        return await run_async(self._release())

    async def release_and_dismiss(
        self, reason: str, keys: str | Iterable[str] | None = None, *, duration: Duration = 0
    ) -> bool:
        """Release the lock and dismiss its waiters, like `Ticket.release_and_dismiss`."""
        return await run_async(self._dismiss(lambda held: held.dismissal(reason, keys, duration)))

    async def release_and_reopen(self, keys: str | Iterable[str] | None = None) -> bool:
        """Release the lock and end a lasting dismissal, like `Ticket.release_and_reopen`."""
        return await run_async(self._dismiss(lambda held: held.reopening(keys)))

    async def ending(self, margin: Duration = 0) -> None:
        """Wait until at most `margin` of the lease is left, or until the release."""
        await run_async(self._ending(margin))

    async def __aenter__(self) -> AsyncTicket:
        return self

    async def __aexit__(self, error_type: object, *_: object) -> None:
        await run_async(self._exit(error_type is not None))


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

    async def __aexit__(self, error_type: object, *_: object) -> None:
        await self._ticket.__aexit__(error_type)
