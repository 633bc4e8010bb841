"""Parks native threads, and wakes only a few at a time.

A thread that waits for the interpreter lock polls it every 5 ms. Hundreds of them would use up the
CPU that way, and keep the I/O thread from its pings. So each woken thread wakes the next in turn.

Nothing here takes a lock, since a signal or a fork can strike anywhere. A lost wakeup only lasts
until the end of the thread's slice.
"""

import os
from _queue import Empty, SimpleQueue
from collections import deque
from collections.abc import Callable

from ._limits import GATHER_THREADS_MIN, WAIT_SLICE_S, WAIT_SLICE_THREADS, WAKING_THREADS_MAX

# By thread id: the parked threads, those that await their turn, and those woken but not running.
_parked: dict[int, SimpleQueue[None]] = {}
_due: deque[int] = deque()
_waking: set[int] = set()


def park(thread: int, is_ready: Callable[[], object], timeout: float) -> None:
    """Block the current thread until `unpark`, unless it is ready. This may return early."""
    slice_s = WAIT_SLICE_S * max(1, len(_parked) / WAIT_SLICE_THREADS)
    try:
        signal = _parked[thread] = SimpleQueue()
        if not is_ready():
            signal.get(True, min(timeout, slice_s))
    except Empty:
        pass
    finally:
        _parked.pop(thread, None)
        _waking.discard(thread)
        _wake_due()


def unpark(thread: int) -> None:
    _due.append(thread)
    _wake_due()


def are_many_waking() -> bool:
    return len(_waking) >= GATHER_THREADS_MIN


def _wake_due() -> None:
    while _due and len(_waking) < WAKING_THREADS_MAX:
        try:
            thread = _due.popleft()
        except IndexError:
            return
        # `park` removes its thread in the opposite order, so none stays in this set.
        _waking.add(thread)
        if signal := _parked.get(thread):
            signal.put(None)
        else:
            _waking.discard(thread)


def _after_fork() -> None:
    _parked.clear()
    _due.clear()
    _waking.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
