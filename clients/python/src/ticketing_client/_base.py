"""The operations that the blocking and asyncio interfaces share."""

import os
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

from . import _limits as limits
from ._arguments import Dismissal, Duration, Keys, KeysLike, check_callback, check_integer, seconds
from ._backend import Backend, receive
from ._calls import POSITION, Acquire, Listener, QueuePosition, Release
from ._config import Config
from ._driver import Driver
from ._errors import (
    ClosedError,
    IndeterminateError,
    InvalidArgumentError,
    LeaseTooShortError,
    LockLostError,
    TicketingError,
    UnavailableError,
    UnconfirmedReleaseError,
)
from ._events import AcquireEnded, LockEnded, Reporter
from ._mailbox import EXPIRED, Mailbox, Steps
from ._runtime import RLock, current_hub, now

_Ticket = TypeVar("_Ticket", bound="BaseTicket")
_STUCK = "the client's I/O thread did not respond in time"


class BaseClient:
    config: Config
    """The client's settings."""

    def __init__(self, config: Config | str) -> None:
        """Create a client, which connects on first use.

        Args:
            config: The settings, or the `host:port` of a single server on loopback.
        """
        self.config = config if isinstance(config, Config) else Config(config)
        self._new_backend: Callable[[Config], Backend] = Driver
        self._backend: Backend | None = None
        self._is_closed = False
        self._locks: dict[int, Any] = {}

    def _acquire(
        self,
        ticket_type: type[_Ticket],
        call: Acquire,
        on_queued: Callable[[QueuePosition], object] | None,
    ) -> Steps[_Ticket]:
        check_callback("on_queued", on_queued)
        events = Mailbox()
        call.listeners.append(events)
        call.reports_position = on_queued is not None
        backend, outcome = None, "canceled"
        try:
            backend = yield from self._start(call.send_by)
            backend.acquire(call)
            while (event := (yield from receive(events, call.reply_by))) is POSITION:
                assert on_queued is not None
                backend.deliver_position(call, on_queued)
            if event is EXPIRED:
                raise IndeterminateError(_STUCK)
            ticket = ticket_type(self, backend, call)
            outcome = "acquired"
            return ticket
        except BaseException as error:
            if backend:
                backend.abandon(call)
            if isinstance(error, TicketingError):
                outcome = error.outcome
            # The error's traceback refers to the call. A cycle would keep both until a collection.
            call.error = None
            raise
        finally:
            report = backend.report if backend else Reporter(self.config.on_event)
            if report.has_hook:
                report(AcquireEnded(call.keys.names, outcome, now() - call.started_at))

    def _release(self, keys: KeysLike, token: int) -> Steps[bool]:
        call = Release(Keys(keys), check_integer("the token", token, limits.TOKEN_MAX))
        deadline = now() + limits.RELEASE_TIMEOUT_S
        try:
            backend = yield from self._start(deadline)
        except (ClosedError, UnavailableError) as error:
            raise UnconfirmedReleaseError(*error.args or ["the client is closed"]) from None
        return (yield from _await_release(backend, call, deadline))

    def _ready(self, timeout: Duration) -> Steps[None]:
        deadline = now() + seconds("timeout", timeout, 0, limits.NEVER)
        backend = yield from self._start(deadline)
        while error := ClosedError() if self._is_closed else backend.connection_error():
            if not isinstance(error, UnavailableError) or now() >= deadline:
                raise error
            yield Mailbox(), now() + limits.POLL_S

    def _close(self) -> Steps[None]:
        with self._lock():
            self._is_closed = True
        if self._backend:
            yield from self._backend.shut_down()

    def _start(self, deadline: float) -> Steps[Backend]:
        """Return this process's backend. Starting one needs a thread and file descriptors."""
        while not self._backend or self._backend.is_inherited():
            try:
                # Find the runtime before the first event needs it.
                current_hub()
                self._start_backend()
            except (OSError, RuntimeError) as error:
                if now() >= deadline:
                    raise UnavailableError(f"cannot start the I/O thread: {error}") from error
                yield Mailbox(), min(deadline, now() + limits.RECONNECT_MIN_S)
        return self._backend

    def _start_backend(self) -> None:
        with self._lock():
            if self._is_closed:
                raise ClosedError
            if not self._backend or self._backend.is_inherited():
                self._backend = self._new_backend(self.config)
                weakref.finalize(self, self._backend.close).atexit = False

    def _lock(self) -> Any:
        """One lock per process, because another thread may hold the parent's during a fork."""
        return self._locks.setdefault(os.getpid(), RLock())


class BaseTicket:
    token: int
    """The fencing token. Send it with every write, and have the database reject older ones."""
    keys: tuple[str, ...]
    """The locked keys, sorted."""
    domain: str
    """The issuer of the token. Tokens are comparable only within one domain."""

    def __init__(self, client: BaseClient, backend: Backend, call: Acquire) -> None:
        """@private Take the grant of an ended acquire, or raise its error."""
        if call.error:
            raise call.error
        assert call.release
        left = max(0.0, call.valid_until - now())
        if left == 0 or left < call.min_work_s:
            raise LeaseTooShortError(f"{left:.3f} s left")
        if backend.is_inherited() or not backend.claim(call):
            raise ClosedError
        self.token = call.release.token
        self.keys = call.keys.names
        self.domain = call.domain
        self._hold = _Hold(backend, call.release, call.valid_until)
        # A collected client closes, and could then not send the release.
        self._client = client

    def time_left(self) -> float:
        """Return a lower bound on the lease's remaining seconds.

        It is 0 after a release or `detach`, and in a forked child, which does not hold its parent's
        locks.
        """
        return max(0.0, self._hold.valid_until - now()) if self._hold.is_active() else 0.0

    def detach(self) -> int:
        """Return the token and leave the lock held, for any process to pass to `Client.release`.

        Raises:
            InvalidArgumentError: A release has started.
        """
        self._hold.detach()
        return self.token

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {' '.join(self.keys)!r} token={self.token}>"

    def _release(self, dismissal: Dismissal | None = None) -> Steps[bool]:
        hold = self._hold
        if hold.is_detached:
            raise InvalidArgumentError("the ticket is detached; use the client's release")
        if not hold.is_owned():
            return False
        hold.end(dismissal)
        deadline = now() + limits.RELEASE_TIMEOUT_S
        return (yield from _await_release(hold.backend, hold.call, deadline))

    def _dismiss(self, validate: Callable[[Keys], Dismissal]) -> Steps[bool]:
        try:
            dismissal = validate(self._hold.call.keys)
        except InvalidArgumentError:
            self._hold.release_in_background()
            raise
        return (yield from self._release(dismissal))

    def _ending(self, margin: Duration) -> Steps[None]:
        deadline = self._hold.valid_until - seconds("margin", margin, 0, limits.NEVER)
        ended = Mailbox()
        self._hold.listeners.append(ended.put)
        try:
            if self._hold.is_active():
                yield ended, deadline
        finally:
            self._hold.listeners.remove(ended.put)

    def _exit(self, has_failed: bool) -> Steps[None]:
        is_checked = not has_failed and not self._hold.backend.is_inherited()
        with suppress(TicketingError):
            yield from self._release()
        if is_checked and self._hold.outcome() == "lost":
            raise LockLostError(f"{' '.join(self.keys)!r} with token {self.token}")


class _Hold:
    """A ticket's state. A pending release refers to it, but must not keep the client open."""

    def __init__(self, backend: Backend, call: Release, valid_until: float) -> None:
        self.backend = backend
        self.call = call
        self.valid_until = valid_until
        # Notified when the work ends.
        self.listeners: list[Listener] = []
        self._started_at = now()
        self._ended_at = limits.NEVER
        self.is_detached = False
        if backend.report.has_hook:
            call.listeners.append(self._report)

    def is_owned(self) -> bool:
        return not self.is_detached and not self.backend.is_inherited()

    def is_active(self) -> bool:
        return self._ended_at == limits.NEVER and self.is_owned()

    def end(self, dismissal: Dismissal | None = None) -> None:
        if self._ended_at == limits.NEVER:
            self._ended_at, self.call.dismissal = now(), dismissal
        for listener in self.listeners.copy():
            listener(None)

    def release_in_background(self, dismissal: Dismissal | None = None) -> None:
        if self.is_owned():
            self.end(dismissal)
            self.backend.release(self.call)

    def detach(self) -> None:
        if self._ended_at != limits.NEVER and not self.is_detached:
            raise InvalidArgumentError("cannot detach a ticket after its release")
        if self.is_active():
            self.is_detached = True
            self.end()
            self._report(None)

    def outcome(self) -> str:
        """The table of `docs/reference/clients.md#lost-locks`."""
        call, is_late = self.call, self._ended_at >= self.valid_until
        if self.is_detached:
            return "lost" if is_late else "detached"
        if call.error or not call.has_ended():
            return "lost" if is_late else "unconfirmed"
        return "released" if call.was_current or (call.doubt and not is_late) else "lost"

    def _report(self, _: object) -> None:
        hold_s = min(self._ended_at, now()) - self._started_at
        self.backend.report(LockEnded(self.call.keys.names, self.outcome(), hold_s))


def _await_release(backend: Backend, call: Release, deadline: float) -> Steps[bool]:
    done = Mailbox()
    backend.release(call, done)
    if (yield from receive(done, deadline)) is EXPIRED:
        raise UnconfirmedReleaseError(_STUCK)
    if call.error:
        raise call.error
    return call.was_current
