"""Waiting in an asyncio task, with few wakeups and timers however many tasks wait."""

from __future__ import annotations

import sys
import weakref
from collections import deque
from contextlib import suppress
from contextvars import Context
from typing import TYPE_CHECKING, TypeVar

from ._limits import ALARM_INTERVAL_S, WAIT_SLICE_S
from ._mailbox import EXPIRED, Steps
from ._runtime import MONOTONIC_OFFSET, now, sleep, start_thread

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop, Future

_T = TypeVar("_T")


async def run_async(steps: Steps[_T]) -> _T:
    """Like `run`. Other tasks always get a turn, so that a retry loop cannot starve the holder."""
    try:
        mailbox, deadline = next(steps)
        waker = _running_waker()
        while True:
            mailbox.waiter = future = waker.loop.create_future()
            mailbox.wake = waker
            if mailbox.size():
                waker.wake(future)
            alarm = waker.set_alarm(future, deadline)
            try:
                await future
            finally:
                alarm.discard(future)
            if (item := mailbox.take()) is not EXPIRED or now() >= deadline:
                mailbox, deadline = steps.send(item)
    except StopIteration as stop:
        return stop.value  # type: ignore[no-any-return]
    finally:
        steps.close()


class _Waker:
    """Wakes the tasks of one event loop."""

    def __init__(self, loop: AbstractEventLoop) -> None:
        self.loop = loop
        self._woken: deque[Future[None]] = deque()
        self._is_scheduled = False
        # The waits that each of the loop's timers ends, by its time.
        self._alarms: dict[float, set[Future[None]]] = {}

    def wake(self, future: Future[None]) -> None:
        """Any thread may call this. One system call serves all the futures that queue up."""
        self._woken.append(future)
        if not self._is_scheduled:
            try:
                self._is_scheduled = True
                self.loop.call_soon_threadsafe(self._resume_woken)
            except BaseException:
                self._is_scheduled = False
                raise

    # A bound method for each wait would add to every garbage collection.
    __call__ = wake

    def set_alarm(self, future: Future[None], deadline: float) -> set[Future[None]]:
        """Wake `future` by the deadline, unless it is removed from the returned set.

        Few waits reach their deadline, so distant ones share a timer that rings early.
        """
        time = now()
        if abs(self.loop.time() - time - MONOTONIC_OFFSET) > 1:
            # A test has replaced the loop's clock, so its timers may never fire.
            with suppress(RuntimeError):
                start_thread(self._wake_later, future, min(deadline - time, WAIT_SLICE_S))
        is_distant = deadline > time + ALARM_INTERVAL_S
        ring_at = deadline - deadline % ALARM_INTERVAL_S if is_distant else deadline
        if (alarm := self._alarms.get(ring_at)) is None:
            # The timer outlives this task, so it must not keep the task's context variables.
            self.loop.call_later(ring_at - time, self._ring, ring_at, context=Context())
            alarm = self._alarms[ring_at] = set()
        alarm.add(future)
        return alarm

    def _resume_woken(self) -> None:
        self._is_scheduled = False
        while self._woken:
            if not (future := self._woken.popleft()).done():
                future.set_result(None)

    def _ring(self, ring_at: float) -> None:
        self._woken.extend(self._alarms.pop(ring_at, ()))
        self._resume_woken()

    def _wake_later(self, future: Future[None], seconds: float) -> None:
        sleep(max(0, seconds))
        # The loop may be closed.
        with suppress(RuntimeError):
            self.wake(future)


# By the id of their loop, whose timers keep them alive.
_wakers: weakref.WeakValueDictionary[int, _Waker] = weakref.WeakValueDictionary()


def _running_waker() -> _Waker:
    # A running task has imported asyncio, and a blocking program should not have to.
    loop = sys.modules["asyncio"].get_running_loop()
    return _wakers.get(id(loop)) or _wakers.setdefault(id(loop), _Waker(loop))
