"""Exceptions and the logger."""

import enum
import logging

log = logging.getLogger("ticketing_client")


class TicketingError(Exception):
    """The base class of this library's exceptions."""


class Reason(enum.Enum):
    """Why a lock was definitely not acquired."""

    TIMED_OUT = "the wait timed out"
    BUSY = "the key is held, or the server is at capacity"
    NOT_CONNECTED = "no connection to a server within the wait"
    NO_LEADER = "no leader was available within the wait"
    CLIENT_FULL = "too many pending acquires; lower the concurrency or use more clients"
    LEASE_TOO_SHORT = "too little of the lease was left; use a longer lease"
    CLOSED = "the client is closed"


class NotAcquiredError(TicketingError):
    """The lock was definitely not acquired. Trying again is safe."""

    reason: Reason
    """Why the lock was not acquired."""

    def __init__(self, reason: Reason, detail: str = "") -> None:
        super().__init__(reason, detail)
        self.reason = reason
        self._detail = f" ({detail})" if detail else ""

    def __str__(self) -> str:
        return f"not acquired: {self.reason.value}{self._detail}"


class IndeterminateError(TicketingError):
    """The acquire was sent and its outcome is unknown. The client cancels it in the background."""

    def __str__(self) -> str:
        return f"outcome unknown; do not enter the critical section: {super().__str__()}"


class InvalidArgumentError(TicketingError, ValueError):
    """An argument or the configuration is invalid. Retrying will not help."""


class UnconfirmedReleaseError(TicketingError):
    """A release may not have taken effect. The lease expires regardless."""

    def __str__(self) -> str:
        return f"release not acknowledged; the lease will expire instead: {super().__str__()}"


class ProtocolError(ConnectionError):
    """The server sent invalid bytes."""

    def __str__(self) -> str:
        return f"protocol violation by the server: {super().__str__()}"


class RefusedError(ConnectionError):
    """The handshake failed in a way that suggests a misconfigured client."""
