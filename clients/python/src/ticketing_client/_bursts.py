"""Limits how many callbacks run at once, by the rules in `clients/rust/src/sans_io/states.md`."""

from . import _limits as limits
from ._limits import NEVER


class Bursts:
    """Threads share this without a lock. A lost update changes only one burst or pause."""

    def __init__(self) -> None:
        # The latest burst's callbacks that have not returned, and those of all bursts.
        self._burst: set[object] = set()
        self._running: set[object] = set()
        self._size = limits.BURST_SIZE_MIN
        # How many more may join the latest burst, and whether it filled before one returned.
        self._room = 0
        self._was_full = False
        self._last_start_at = self._paused_until = -NEVER
        # The duration of the latest burst with the smallest size.
        self._baseline_s = 0.0

    def admits(self, now: float) -> bool:
        if self._burst and self._room <= 0:
            if now < self._last_start_at + limits.BURST_MAX_S:
                return False
            self._end_burst(now)
        return now >= self._paused_until

    def start(self, callback: object, now: float) -> None:
        room = self._room if self._burst else max(1, self._size - len(self._running))
        self._room, self._was_full, self._last_start_at = room - 1, room <= 1, now
        self._running.add(callback)
        self._burst.add(callback)

    def end(self, callback: object, now: float) -> None:
        self._running.discard(callback)
        if callback not in self._burst:
            self._paused_until = now + limits.BURST_MAX_S
            return
        self._burst.discard(callback)
        self._room = 0
        if not self._burst:
            self._end_burst(now)

    def _end_burst(self, now: float) -> None:
        took_s = now - self._last_start_at
        self._burst.clear()
        if took_s >= limits.BURST_PAUSE_MIN_S:
            self._paused_until = max(self._paused_until, now + min(took_s, limits.BURST_MAX_S))
        if self._size == limits.BURST_SIZE_MIN:
            self._baseline_s = took_s
        quick_s = min(max(limits.BURST_QUICK_S, 1.5 * self._baseline_s), limits.BURST_MAX_S / 2)
        if self._was_full and took_s < quick_s:
            self._size = min(2 * self._size, limits.BURST_SIZE_MAX)
        else:
            self._size = max(self._size // 2, limits.BURST_SIZE_MIN)
