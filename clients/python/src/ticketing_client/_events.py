"""Events, and their delivery to the hook and the logger."""

import logging
import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from ._limits import DISPATCHER_IDLE_S, EVENTS_MAX
from ._mailbox import EXPIRED, Mailbox, Steps
from ._runtime import Lock, now, spawn


@dataclass(frozen=True)
class AcquireEnded:
    """An acquire with valid arguments has returned or raised."""

    keys: tuple[str, ...]
    outcome: str
    """`acquired`, `canceled`, or the error's `TicketingError.outcome`."""
    wait: float
    """The duration of the call, in seconds."""


@dataclass(frozen=True)
class LockEnded:
    """A ticket's release has ended, or the ticket was detached."""

    keys: tuple[str, ...]
    outcome: str
    """`released`, `lost`, `unconfirmed` or `detached`."""
    hold: float
    """Seconds from the end of the acquire until the start of the release."""


@dataclass(frozen=True)
class Connected:
    """A connection is ready for requests."""

    address: str


@dataclass(frozen=True)
class Disconnected:
    """A connection or an attempt to connect has ended. Identical failures are reported once."""

    address: str
    cause: str


Event = AcquireEnded | LockEnded | Connected | Disconnected
Hook = Callable[[Event], object]


class Dispatcher:
    """Runs application code in order and in the background, where it may block or raise."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._pid = os.getpid()
        self._jobs = Mailbox()
        self._running = Lock()
        self._start_after = 0.0
        self._dropped = 0

    def post(self, job: Callable[[], object]) -> None:
        if self._jobs.size() < EVENTS_MAX:
            self._jobs.put(job)
        else:
            self._dropped += 1
            if self._dropped == 1 and self is not _logs():
                log(logging.WARNING, f"{self._name} is too slow; dropping events")
        self._start()

    def flush(self, deadline: float) -> Steps[None]:
        if self._running.locked() or self._jobs.size():
            done = Mailbox()
            self._jobs.put(done.put)
            self._start()
            yield done, deadline

    def _start(self) -> None:
        # The worker takes the lock itself, so an interrupted caller cannot leave it locked.
        if not self._running.locked() and now() >= self._start_after:
            self._start_after = now() + DISPATCHER_IDLE_S
            try:
                spawn(self._run)
            except Exception:
                # At the thread limit, the jobs wait for the next attempt.
                self._start_after = 0.0

    def _run(self) -> None:
        if not self._running.acquire(False):
            return
        try:
            while (job := self._next_job()) is not EXPIRED:
                # Unlike a thread, a greenlet continues in a forked child.
                if self._pid == os.getpid():
                    self._call(job)
        finally:
            self._start_after = 0.0
            self._running.release()
        if self._jobs.size():
            self._start()

    def _next_job(self) -> Any:
        # A greenlet that yielded after every job would fall behind the many that post them.
        return self._jobs.take() if self._jobs.size() else self._jobs.get(now() + DISPATCHER_IDLE_S)

    def _call(self, job: Callable[[], object]) -> None:
        try:
            job()
        except BaseException as error:
            if self is not _logs():
                log(logging.ERROR, f"{self._name} raised an exception", error)
        if (dropped := self._dropped) and self._jobs.size() < EVENTS_MAX // 2:
            self._dropped -= dropped
            log(logging.WARNING, f"{self._name} was too slow; dropped {dropped} events")


class Reporter:
    """Delivers the events of one client in one process."""

    def __init__(self, hook: Hook | None) -> None:
        self.has_hook = hook is not None
        self._hook = hook
        self._dispatcher = Dispatcher("on_event")

    def __call__(self, event: Event) -> None:
        if self._hook is not None:
            self._dispatcher.post(partial(self._hook, event))

    def flush(self, deadline: float) -> Steps[None]:
        yield from self._dispatcher.flush(deadline)
        yield from _logs().flush(deadline)


def log(level: int, message: str, error: BaseException | None = None) -> None:
    _logs().post(partial(_logger.log, level, message, exc_info=error))


def _logs() -> Dispatcher:
    pid = os.getpid()
    return _logs_by_pid.get(pid) or _logs_by_pid.setdefault(pid, Dispatcher("the logger"))


_logger = logging.getLogger("ticketing_client")
_logs_by_pid: dict[int, Dispatcher] = {}
