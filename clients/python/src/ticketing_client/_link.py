"""Reconnects and heartbeats, without I/O."""

import enum
import os
from typing import NamedTuple

from . import _limits as limits
from ._calls import Call
from ._errors import RefusedError
from ._heap import Heap
from ._wire import PING, SLOT_UNKNOWN, Decoder, Topology


class State(enum.Enum):
    DOWN = enum.auto()
    CONNECTING = enum.auto()
    NEGOTIATING = enum.auto()
    UP = enum.auto()


# Before Python 3.12, looking up a member in its enum costs more than a function call.
DOWN, CONNECTING, NEGOTIATING, UP = State


class Request(NamedTuple):
    """One attempt of a call."""

    call: Call
    attempt: int
    sent_at: float
    notices: int


class Link:
    """The successive connections to one address."""

    def __init__(self, address: str, is_seed: bool = False, dial_at: float = -limits.NEVER) -> None:
        self.address = address
        self.is_seed = is_seed
        self.slot = SLOT_UNKNOWN
        self.topology = Topology()
        # Whether another node has taken over this server's slot.
        self.is_replaced = False
        # False if other links do its job. A seed then redials slowly, and any other link closes.
        self.is_wanted = True
        # Whether the server owes a Pong, although no request may be outstanding.
        self.is_probed = False
        self.state: State = DOWN
        # Every unanswered request by id, even if its call has ended or moved on.
        self.requests: dict[int, Request] = {}
        # The ready Cancels that must use this link.
        self.cancels = Heap()
        self.decoder = Decoder()
        self.output = bytearray()
        self.term = 0
        # Why the last connection or attempt ended.
        self.cause = ""
        self.is_refused = False
        self.backoff_s = limits.RECONNECT_MIN_S
        self.up_since = self.sent_at = self.pinged_at = self.silent_since = 0.0
        self._retry_at = self._urgent_retry_at = dial_at

    @property
    def problem(self) -> str:
        return f"{self.address}: {self.cause or 'not connected yet'}"

    def is_open(self) -> bool:
        return self.state in (NEGOTIATING, UP)

    def serves(self, slot: int | None) -> bool:
        return self.slot == slot and not self.is_replaced

    def awaits_reply(self) -> bool:
        return self.is_probed or bool(self.requests)

    def is_drained(self) -> bool:
        """Whether a discovered link is no longer needed, and can close without losing a reply."""
        return not (self.is_seed or self.is_wanted or self.requests)

    def ping(self, now: float) -> None:
        self.output += PING
        self.pinged_at = self.sent_at = now

    def has_capacity(self, in_flight_max: int) -> bool:
        return len(self.output) < limits.OUTPUT_BYTES and len(self.requests) < in_flight_max

    def timeout(self, silence_s: float, is_urgent: bool) -> float:
        if self.is_drained() and self.is_open():
            return -limits.NEVER
        if self.awaits_reply():
            quiet_since = max(min(self.sent_at, self.silent_since), self.pinged_at)
            return min(self.silent_since + silence_s, quiet_since + limits.PING_INTERVAL_S)
        if self.state is DOWN:
            return self._urgent_retry_at if is_urgent and self.is_wanted else self._retry_at
        return self.silent_since + silence_s if self.state is NEGOTIATING else limits.NEVER

    def go_down(self, now: float, error: BaseException) -> None:
        if self.state is UP and now >= self.up_since + limits.RECONNECT_MAX_S:
            self.backoff_s = limits.RECONNECT_MIN_S
        self.state = DOWN
        self.cause = str(error) or repr(error)
        self.is_probed = False
        self.is_refused = isinstance(error, RefusedError)
        # From 0.5 to 1. This leaves a seeded generator alone, and differs between forked workers.
        jitter = 0.5 + os.urandom(1)[0] / 512
        if self.is_refused:
            self._retry_at = self._urgent_retry_at = now + jitter * limits.RECONNECT_MAX_S
        else:
            self._retry_at = now + jitter * self.backoff_s
            self._urgent_retry_at = now + jitter * limits.RECONNECT_MIN_S
        self.backoff_s = min(2 * self.backoff_s, limits.RECONNECT_MAX_S)
        self.requests.clear()
        self.decoder = Decoder()
        self.output = bytearray()
