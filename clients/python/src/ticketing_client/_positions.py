"""Paces `on_queued` callbacks, without clocks or threads.

A callback runs in its waiter's task or thread, where it competes with grants for the event loop or
the interpreter lock. So the I/O thread wakes only a slice of the waiters at a time, in turn, and
callbacks get only a share of the time. A waiter reads its newest position when its turn comes.
"""

from collections import OrderedDict

from . import _limits as limits
from ._bursts import Bursts
from ._calls import POSITION, Acquire
from ._limits import NEVER


class Pacer:
    """Waiters call `begin` and `end` without a lock: a lost update only shifts one pause."""

    def __init__(self) -> None:
        # The waiters with an undelivered position. Deferred ones were woken during a pause.
        self._deferred: OrderedDict[Acquire, None] = OrderedDict()
        # Those near the front of their key's queue alternate with the others.
        self._front: OrderedDict[Acquire, None] = OrderedDict()
        self._back: OrderedDict[Acquire, None] = OrderedDict()
        self._is_back_next = False
        self._slice_at = self._call_ended_at = -NEVER
        # Until when to wait for the last slice to be noticed, which a blocked event loop delays.
        self._unnoticed_until = -NEVER
        # The pause that finished callbacks have earned, and the one that a running one may earn.
        self._paused_until = self._reserved_until = -NEVER
        self._expected_cost_s = limits.CALLBACK_FIRST_COST_S
        # A callback that blocks a thread costs nothing, but its waiter may be the next holder.
        self._bursts = Bursts()

    # On the I/O thread

    def offer(self, call: Acquire, ahead: int) -> None:
        """Note a waiter's new position. It keeps its turn, unless it has reached the front."""
        is_front = ahead < limits.FRONT_WAITERS
        if not call.has_new_position:
            call.has_new_position = True
            (self._front if is_front else self._back)[call] = None
        elif is_front and call in self._back:
            self._front[call] = self._back.pop(call)

    def defer(self, call: Acquire) -> None:
        """Keep the turn of a waiter that `begin` has refused."""
        if not call.has_ended():
            self._deferred[call] = None

    def remove(self, call: Acquire, now: float) -> None:
        self._call_ended_at = now
        if call.has_new_position:
            self._deferred.pop(call, None)
            self._front.pop(call, None)
            self._back.pop(call, None)

    def next_timeout(self) -> float:
        if self._front or self._back or self._deferred:
            return max(self._slice_at, self._paused_until)
        return NEVER

    def wake_slice(self, now: float) -> None:
        if now < self.next_timeout():
            return
        if now < max(self._unnoticed_until, self._reserved_until) or not self._bursts.admits(now):
            self._slice_at = now + limits.POLL_S
            return
        waiting = len(self._deferred) + len(self._front) + len(self._back)
        count = min(waiting, limits.POSITION_SLICE_MAX)
        self._slice_at = now + count * limits.POSITION_COST_S / self._share(now)
        self._unnoticed_until = now + limits.POSITION_NOTICE_S
        for _ in range(count):
            call, _ = (self._deferred or self._alternate()).popitem(last=False)
            call.woken_at = now
            call.notify(POSITION)

    def _alternate(self) -> OrderedDict[Acquire, None]:
        preferred = self._back if self._is_back_next else self._front
        self._is_back_next = not self._is_back_next
        return preferred or self._front or self._back

    # In a waiter's task or thread

    def begin(self, call: Acquire, now: float) -> bool:
        """Whether the callback of a woken waiter may start now."""
        self._unnoticed_until = -NEVER
        # Waking costs more than most callbacks, so a process that is short of CPU wakes fewer.
        slice_at = call.woken_at + (now - call.woken_at) / self._share(now)
        self._slice_at = max(self._slice_at, min(slice_at, now + limits.CALLBACK_PAUSE_MAX_S))
        if now < max(self._paused_until, self._reserved_until) or not self._bursts.admits(now):
            return False
        self._bursts.start(call, now)
        self._reserved_until = self._pause_end(now, self._expected_cost_s, -NEVER)
        return True

    def end(self, call: Acquire, now: float, cost_s: float) -> None:
        """Account for a callback that kept other calls from running for `cost_s`."""
        self._bursts.end(call, now)
        self._paused_until = self._pause_end(now, cost_s, self._paused_until)
        self._reserved_until = -NEVER
        self._expected_cost_s = max(cost_s, self._expected_cost_s / 2)

    def _pause_end(self, now: float, cost_s: float, previous: float) -> float:
        """A token bucket: callbacks may run back to back until they have used up their credit."""
        share = self._share(now)
        start = max(previous, now - cost_s - limits.CALLBACK_CREDIT_S / share)
        return min(start + cost_s / share, now + limits.CALLBACK_PAUSE_MAX_S)

    def _share(self, now: float) -> float:
        is_busy = now < self._call_ended_at + limits.BUSY_S
        return limits.CALLBACK_SHARE_BUSY if is_busy else limits.CALLBACK_SHARE_IDLE
