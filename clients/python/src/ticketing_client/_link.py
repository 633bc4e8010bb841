"""Reconnects, heartbeats and leader tracking, without I/O."""

import enum
import random
from typing import NamedTuple

from . import _limits as limits
from ._calls import Call
from ._config import Config
from ._errors import ProtocolError, RefusedError
from ._wire import SLOT_UNKNOWN

# Leaves the application's seeded generator alone, and differs between forked workers.
_jitter = random.SystemRandom()


class State(enum.Enum):
    DOWN = enum.auto()
    CONNECTING = enum.auto()
    NEGOTIATING = enum.auto()
    UP = enum.auto()


class Request(NamedTuple):
    """One attempt of a call."""

    call: Call
    attempt: int
    sent_at: float
    notices: int


class Link:
    """The successive connections to one address."""

    def __init__(self, index: int, address: str) -> None:
        self.index = index
        self.address = address
        self.state = State.DOWN
        # Every unanswered request by id, even if its call has ended or moved on.
        self.requests: dict[int, Request] = {}
        self.input = bytearray()
        self.output = bytearray()
        self.term = 0
        self.problem = f"{address}: not connected yet"
        self.is_refused = False
        self.backoff_s = limits.RECONNECT_MIN_S
        self.up_since = self.sent_at = self.pinged_at = self.silent_since = 0.0
        self._retry_at = self._urgent_retry_at = 0.0

    def has_capacity(self, in_flight_max: int) -> bool:
        return len(self.output) < limits.CHUNK_BYTES and len(self.requests) < in_flight_max

    def timeout(self, silence_s: float, is_urgent: bool) -> float:
        if self.requests:
            quiet_since = max(min(self.sent_at, self.silent_since), self.pinged_at)
            return min(self.silent_since + silence_s, quiet_since + limits.PING_INTERVAL_S)
        if self.state is State.DOWN:
            return self._urgent_retry_at if is_urgent else self._retry_at
        return self.silent_since + silence_s if self.state is State.NEGOTIATING else limits.NEVER

    def go_down(self, now: float, error: Exception) -> None:
        if self.state is State.UP and now >= self.up_since + limits.RECONNECT_MAX_S:
            self.backoff_s = limits.RECONNECT_MIN_S
        self.state = State.DOWN
        self.problem = f"{self.address}: {error}"
        self.is_refused = isinstance(error, RefusedError)
        jitter = _jitter.uniform(0.5, 1)
        if self.is_refused:
            self._retry_at = self._urgent_retry_at = now + jitter * limits.REFUSED_RETRY_S
        else:
            self._retry_at = now + jitter * self.backoff_s
            self._urgent_retry_at = now + jitter * limits.RECONNECT_MIN_S
        self.backoff_s = min(2 * self.backoff_s, limits.RECONNECT_MAX_S)
        self.requests.clear()
        self.input = bytearray()
        self.output = bytearray()


class Router:
    """Chooses the link that takes requests. Using one at a time preserves their order."""

    def __init__(self, config: Config) -> None:
        self.is_cluster = config.identity is not None
        # A single server gets a standby connection, so one broken socket does not stop service.
        addresses = config.addresses * (1 if self.is_cluster else 2)
        self.links = [Link(index, address) for index, address in enumerate(addresses)]
        self.leader: Link | None = None
        # The highest term whose leader was announced.
        self.term = 0
        # The first link to try while the leader is unknown or unreachable.
        self.fallback = 0

    def route(self) -> Link | None:
        if self.leader and self.leader.state is State.UP:
            return self.leader
        for link in self.links[self.fallback :] + self.links[: self.fallback]:
            if link.state is State.UP:
                return link
        return None

    def is_refused(self) -> bool:
        return all(link.is_refused for link in self.links)

    def problem(self) -> str:
        if link := self.route():
            return f"{link.address}: no leader, or the connection is congested"
        return "; ".join(dict.fromkeys(link.problem for link in self.links))

    def link_of(self, slot: int) -> Link | None:
        if slot == SLOT_UNKNOWN:
            return None
        if not self.is_cluster or slot >= len(self.links):
            raise ProtocolError(f"invalid leader slot {slot}")
        return self.links[slot]

    def on_hint(self, source: Link, leader: Link | None) -> None:
        """Follow a server's opinion of the leader, unless the client has better information."""
        if (leader and source.term >= self.term) or self.leader is source:
            self.leader = leader

    def on_redirect(self, source: Link) -> None:
        if self.is_cluster and self.route() is source:
            self.fallback = (source.index + 1) % len(self.links)
