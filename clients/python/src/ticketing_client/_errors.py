"""Exceptions. Tests can construct each of them, with or without a detail message."""

from typing import ClassVar


class TicketingError(Exception):
    """The base class of this library's exceptions."""

    outcome: ClassVar[str] = "error"
    """The error's name in events, such as `timed_out`. It is the same in every language."""
    _summary = ""

    def __str__(self) -> str:
        return ": ".join(filter(None, (self._summary, super().__str__())))


class NotAcquiredError(TicketingError):
    """The lock was definitely not acquired. Trying again is safe. A subclass gives the cause."""

    outcome = "unavailable"
    _summary = "not acquired"


class HeldError(NotAcquiredError):
    """The wait was 0, and a key is held or has waiters."""

    outcome = "held"
    _summary = "not acquired: the key is held"


class OverloadedError(NotAcquiredError):
    """The server is overloaded or at a limit; the key may be free. Try again after a pause."""

    outcome = "overloaded"
    _summary = "not acquired: the server is overloaded or at a limit; try again later"


class TimedOutError(NotAcquiredError):
    """The wait ended while the acquire was in the queue."""

    outcome = "timed_out"
    _summary = "not acquired: the wait timed out"


class DismissedError(NotAcquiredError):
    """A holder ended the wait of this dismissible acquire."""

    outcome = "dismissed"
    key: str
    """The key that the acquire was waiting for."""
    reason: str
    """The holder's text, such as "sold out". Any client can send it, so do not trust it."""

    def __init__(self, key: str, reason: str) -> None:
        super().__init__(key, reason)
        self.key, self.reason = key, reason

    def __str__(self) -> str:
        return f"not acquired: dismissed by the holder of {self.key!r}: {self.reason!r}"


class LeaseTooShortError(NotAcquiredError):
    """The grant had less than `min_work`, or nothing, left of its lease, and was released."""

    outcome = "lease_too_short"
    _summary = "not acquired: too little of the lease was left; use a longer lease"


class UnavailableError(NotAcquiredError):
    """There was no connection or no leader, or the client has too many pending acquires."""


class ClosedError(NotAcquiredError):
    """The client was closed before the request was sent, or before the caller took its grant."""

    outcome = "closed"
    _summary = "not acquired: the client is closed"


class IndeterminateError(TicketingError):
    """The acquire was sent and its outcome is unknown. The client cancels it in the background."""

    outcome = "indeterminate"
    _summary = "outcome unknown; do not enter the critical section"


class InvalidArgumentError(TicketingError, ValueError):
    """An argument or the configuration is invalid. Retrying will not help."""

    outcome = "invalid_argument"


class PermissionDeniedError(InvalidArgumentError):
    """A key is outside the prefixes of this client's credential."""

    outcome = "permission_denied"
    _summary = "permission denied: a key is outside the prefixes of this client's credential"


class UnconfirmedReleaseError(TicketingError):
    """A release may not have taken effect. The lease expires regardless."""

    outcome = "unconfirmed"
    _summary = "release not acknowledged; the lease will expire instead"


class LockLostError(TicketingError):
    """The work ended normally, but its lock was lost before that. Check which writes succeeded."""

    outcome = "lock_lost"
    _summary = "the lock was lost before the work ended"


class ProtocolError(ConnectionError):
    """The server sent invalid bytes."""

    def __str__(self) -> str:
        return f"protocol violation by the server: {super().__str__()}"


class RefusedError(ConnectionError):
    """The handshake proved that the client's and the server's settings do not match."""
