"""The timers of calls, without a clock."""

from collections.abc import Iterator, Mapping

from . import _limits as limits
from ._calls import Call
from ._heap import Heap
from ._limits import NEVER


class Timers:
    """One timer per call. While replies are unread, none fires: its call may be among them."""

    def __init__(self, calls: Mapping[int, Call]) -> None:
        self._calls = calls
        self._heap = Heap()
        # A timer only ever moves to an earlier time. `take_due` sets an early one again.
        self.set = self._heap.push
        self.discard = self._heap.discard
        self._sweep_at = self._behind_since = self._caught_up_at = -NEVER

    def postpone(self, now: float) -> None:
        """Note that a read has left a backlog."""
        if self._caught_up_at == -NEVER:
            self._behind_since = now
        self._caught_up_at = now + limits.CATCH_UP_S

    def next_timeout(self) -> float:
        due_at = self._heap.lowest_rank()
        if self._caught_up_at != -NEVER:
            due_at = min(self._caught_up_at, max(due_at, self._behind_since) + limits.LAG_MAX_S)
        return max(due_at, self._sweep_at)

    def take_due(self, now: float) -> Iterator[Call]:
        """Yield one turn's worth of due calls. Timers that are close together fire together."""
        if now < self.next_timeout():
            return
        if self._caught_up_at <= now:
            self._caught_up_at = -NEVER
        due_by = now if self._caught_up_at == -NEVER else now - limits.LAG_MAX_S
        for _ in range(limits.TURN_JOBS_MAX):
            if self._heap.lowest_rank() > due_by:
                self._sweep_at = now + limits.SWEEP_INTERVAL_S
                return
            call = self._calls[self._heap.pop()]
            if call.timeout() <= due_by:
                yield call
            else:
                self.set(call.id, call.timeout())
