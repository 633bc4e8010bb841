"""Waiting for the I/O thread, on a thread or greenlet. `_loop` does the same for asyncio."""

from collections.abc import Callable, Generator
from typing import Any, TypeVar

from ._runtime import Hub, current_hub, now, thread_id
from ._threads import park, unpark

_T = TypeVar("_T")

EXPIRED = object()


class Mailbox:
    """A queue that any thread can fill, and one thread, greenlet or task can wait for."""

    __slots__ = ("_items", "waiter", "wake")

    def __init__(self) -> None:
        # This needs no lock, which a signal could leave locked.
        self._items: list[Any] = []
        # A waiter sets these, in this order, to have `put` call `wake(waiter)`.
        self.waiter: Any = None
        self.wake: Callable[[Any], object] | None = None

    def size(self) -> int:
        return len(self._items)

    def put(self, item: object = None) -> None:
        self._items.append(item)
        if wake := self.wake:
            try:
                wake(self.waiter)
            except Exception:
                # The waiter's event loop is closed.
                return

    # A mailbox is itself a listener. A bound method for each call would add to every collection.
    __call__ = put

    def get(self, deadline: float) -> Any:
        """Return the next item, or `EXPIRED` at the deadline."""
        if hub := current_hub():
            return self._get_in_greenlet(hub, deadline)
        self.waiter = thread = thread_id()
        self.wake = unpark
        while not self._items and (left := deadline - now()) > 0:
            park(thread, self._items.__len__, left)
        return self.take()

    def take(self) -> Any:
        self.wake = None
        return self._items.pop(0) if self._items else EXPIRED

    def _get_in_greenlet(self, hub: Hub, deadline: float) -> Any:
        """Other greenlets always get a turn, so that a retry loop cannot starve the holder."""
        if self.size():
            hub.sleep(0)
        while (left := deadline - now()) > 0 and not self.size():
            woken = hub.semaphore(0)
            self.waiter = woken.release
            self.wake = hub.call_soon
            if not self.size():
                woken.acquire(timeout=left)
        return self.take()


# An operation for both interfaces. It yields a mailbox and a deadline, and is sent the result of
# `get`. It is closed if the caller is interrupted or canceled.
Steps = Generator[tuple[Mailbox, float], Any, _T]


def run(steps: Steps[_T]) -> _T:
    try:
        mailbox, deadline = next(steps)
        while True:
            mailbox, deadline = steps.send(mailbox.get(deadline))
    except StopIteration as stop:
        return stop.value  # type: ignore[no-any-return]
    finally:
        steps.close()
