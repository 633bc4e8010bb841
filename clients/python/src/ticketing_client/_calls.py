"""The state of acquires, releases and Cancels."""

from __future__ import annotations

import enum
import math
from collections.abc import Callable
from dataclasses import dataclass
from struct import pack
from typing import TYPE_CHECKING

from . import _limits as limits
from . import _wire as wire
from ._arguments import Dismissal, Duration, Keys, seconds
from ._errors import InvalidArgumentError, TicketingError
from ._limits import NEVER
from ._wire import Reply, frame

if TYPE_CHECKING:
    from ._link import Link


@dataclass(frozen=True)
class QueuePosition:
    """A waiter's position in the queue of the key that it waits for now."""

    ahead: int
    """The number of waiters ahead."""
    estimated_wait: float | None
    """Seconds, from the key's recent grant rate. None until the key was granted to a waiter."""


# Receives `POSITION` when a waiter should take its position, or None once the call has ended. It
# must not block.
Listener = Callable[[object], None]
POSITION = object()

_FAILURES = (Reply.MOVED, Reply.INDETERMINATE, Reply.ERROR)


class Stage(enum.Enum):
    NEW = enum.auto()
    READY = enum.auto()
    SENT = enum.auto()
    PAUSED = enum.auto()
    ENDED = enum.auto()


# Before Python 3.12, looking up a member in its enum costs more than a function call.
NEW, READY, SENT, PAUSED, ENDED = Stage


class Call:
    """An operation that is sent, possibly several times, until it gets a definite reply."""

    replies: tuple[Reply, ...]
    retry_max_s = limits.RELEASE_RETRY_MAX_S

    def __init__(self, keys: Keys) -> None:
        self.keys = keys
        self.id = 0
        self.stage: Stage = NEW
        self.attempt = 0
        # The link of the unanswered attempt, or the link that a ready Cancel must use.
        self.link: Link | None = None
        # The link's term when the attempt was sent.
        self.term = 0
        # Why an earlier attempt may have taken effect. Later replies never clear it.
        self.doubt = ""
        self.pause_s = limits.RETRY_MIN_S
        # When the pause ends, or when the client stops waiting for a replaced leader.
        self.wake_at = NEVER
        self.send_by = self.reply_by = NEVER
        self.error: TicketingError | None = None
        self.listeners: list[Listener] = []

    def timeout(self) -> float:
        return min(self.wake_at, self.reply_by if self.stage is SENT else self.send_by)

    def has_ended(self) -> bool:
        return self.stage is ENDED

    def end(self, error: TicketingError | None = None) -> None:
        self.error, self.stage, self.link = error, ENDED, None
        self.notify(None)
        self.listeners.clear()

    def notify(self, event: object) -> None:
        for listener in self.listeners:
            listener(event)

    def encode(self, request_id: int, now: float) -> bytes:
        raise NotImplementedError

    def on_leader_lost(self) -> None:
        """Handle a redirect or a lost attempt."""


class Acquire(Call):
    replies = (
        Reply.ACQUIRED,
        Reply.STALE,
        Reply.TIMED_OUT,
        Reply.HELD,
        Reply.BUSY,
        Reply.DISMISSED,
        *_FAILURES,
    )
    retry_max_s = limits.ACQUIRE_RETRY_MAX_S

    def __init__(
        self,
        keys: Keys,
        now: float,
        lease: Duration,
        wait: Duration,
        min_work: Duration,
        dismissible: bool,
    ) -> None:
        super().__init__(keys)
        self.lease_s = math.ceil(seconds("lease", lease, limits.LEASE_MIN_S, limits.LEASE_MAX_S))
        wait = seconds("wait", wait, 0, limits.WAIT_MAX_S)
        self.min_work_s = seconds("min_work", min_work, 0, self.lease_s)
        if not isinstance(dismissible, bool):
            raise InvalidArgumentError("dismissible must be a bool")
        self.is_dismissible = dismissible
        self.started_at = now
        self.wait_until = now + wait if wait else None
        if wait:
            self.send_by = now + max(wait, limits.SEND_WINDOW_MIN_S)
            self.reply_by = self.send_by + limits.REPLY_GRACE_S
        else:
            self.send_by = now + limits.TRY_SEND_WINDOW_S
            self.reply_by = now + limits.TRY_TIMEOUT_S
        self.sequence = wire.NO_SEQUENCE
        self.reports_position = False
        # The newest number of waiters ahead, and estimated wait in ms. Only the waiter clears the
        # flag, so the code that sets it must also send `POSITION` to the waiter.
        self.position: tuple[int, int] | None = None
        self.has_new_position = False
        self.woken_at = now
        self._taken_position: tuple[int, int] | None = None
        self.valid_until = 0.0
        self.domain = ""
        # The release of the accepted grant. It is shared, so the grant is released only once.
        self.release: Release | None = None

    def take_position(self) -> QueuePosition | None:
        """Return the newest position, unless it was taken before or the acquire has ended."""
        self.has_new_position = False
        position = self.position
        if not position or position is self._taken_position or self.has_ended():
            return None
        self._taken_position = position
        ahead, wait_ms = position
        return QueuePosition(ahead, None if wait_ms == wire.WAIT_UNKNOWN else wait_ms / 1000)

    def grant(self, token: int, domain: str, granted_at: float) -> None:
        self.valid_until = granted_at + self.lease_s
        self.domain = domain
        self.release = Release(self.keys, token)

    def encode(self, request_id: int, now: float) -> bytes:
        wait_ms = 0
        if self.wait_until is not None:
            # Never round down to 0, which would turn TimedOut into Held.
            wait_ms = max(1, math.ceil(min(self.wait_until - now, limits.WAIT_MAX_S) * 1000))
        keys = self.keys
        fields = wire.ACQUIRE.pack(
            request_id, self.id, self.attempt, self.sequence, wait_ms, self.lease_s
        )
        flags = self.is_dismissible | self.reports_position << 1
        if flags or not keys.is_exclusive:
            modes = pack(f">{len(keys.modes)}H", *keys.modes.values())
            return frame(b"m", fields + bytes([flags]) + keys.listed() + modes)
        return frame(b"s" if keys.is_set else b"a", fields + keys.encoded)


class Release(Call):
    _KEY_REPLIES = (Reply.RELEASED, Reply.NOT_FOUND, *_FAILURES)
    _SET_REPLIES = (Reply.SET_RELEASED, Reply.NOT_FOUND, *_FAILURES)

    def __init__(self, keys: Keys, token: int) -> None:
        super().__init__(keys)
        self.replies = self._SET_REPLIES if keys.is_set else self._KEY_REPLIES
        self.token = token
        self.was_current = True
        self.dismissal: Dismissal | None = None

    def encode(self, request_id: int, now: float) -> bytes:
        if self.dismissal:
            mask = sum(1 << self.keys.names.index(key) for key in self.dismissal.keys)
            reason = self.dismissal.reason.encode()
            fields = request_id, self.token, mask, self.dismissal.duration_ms, len(reason)
            return frame(b"d", wire.DISMISS.pack(*fields) + reason + self.keys.listed())
        opcode = b"G" if self.keys.is_set else b"R"
        return frame(opcode, wire.RELEASE.pack(request_id, self.token) + self.keys.encoded)


class Cancel(Call):
    """Withdraws an acquire. The deadline runs only while a leader is reachable."""

    replies = (Reply.CANCELLED, Reply.BUSY, *_FAILURES)

    def __init__(self, acquire: Acquire) -> None:
        super().__init__(acquire.keys)
        self.acquire_id = acquire.id

    def encode(self, request_id: int, now: float) -> bytes:
        self.send_by = self.reply_by = min(self.send_by, now + limits.RELEASE_TIMEOUT_S)
        return frame(b"c", wire.CANCEL.pack(request_id, self.acquire_id) + self.keys.first)

    def on_leader_lost(self) -> None:
        self.send_by = self.reply_by = NEVER
