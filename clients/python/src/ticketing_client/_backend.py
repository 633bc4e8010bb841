"""The boundary between the public classes and either the network or the fake."""

import os
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

from . import _limits as limits
from ._calls import Acquire, Listener, QueuePosition, Release
from ._config import Config
from ._errors import TicketingError
from ._events import Reporter
from ._mailbox import EXPIRED, Mailbox, Steps
from ._runtime import now


class Backend(ABC):
    """Serves one client in one process. Any thread or finalizer may call these methods."""

    def __init__(self, config: Config) -> None:
        self.report = Reporter(config.on_event)
        self._pid = os.getpid()

    def is_inherited(self) -> bool:
        """Whether this is a forked child's copy, which must not touch its parent's locks."""
        return self._pid != os.getpid()

    def shut_down(self) -> Steps[None]:
        if not self.is_inherited():
            stopped = Mailbox()
            self.close(stopped.put)
            yield from receive(stopped, now() + limits.RELEASE_TIMEOUT_S)
            yield from self.report.flush(now() + limits.FLUSH_TIMEOUT_S)

    def deliver_position(self, call: Acquire, on_queued: Callable[[QueuePosition], object]) -> None:
        """Run the callback of a waiter that has received `POSITION`, in its task or thread."""
        if position := call.take_position():
            on_queued(position)

    @abstractmethod
    def acquire(self, call: Acquire) -> None: ...

    @abstractmethod
    def claim(self, call: Acquire) -> bool:
        """Take ownership of a grant, unless closing the client has released it."""

    @abstractmethod
    def abandon(self, call: Acquire) -> None:
        """Cancel an acquire, or release its grant. Repeating this is harmless."""

    @abstractmethod
    def release(self, call: Release, listener: Listener | None = None) -> None:
        """Start a release unless it has started, and notify the listener once it has ended."""

    @abstractmethod
    def close(self, listener: Listener | None = None) -> None: ...

    @abstractmethod
    def connection_error(self) -> TicketingError | None:
        """Why no server is connected."""


def receive(mailbox: Mailbox, deadline: float) -> Steps[Any]:
    """Wait for a result that the backend owes by `deadline`. `EXPIRED` means that it is stuck."""
    result = yield mailbox, deadline + limits.BACKEND_GRACE_S
    if result is EXPIRED:
        # This counts from now, because the whole process may have been paused.
        result = yield mailbox, now() + limits.BACKEND_GRACE_S
    return result
