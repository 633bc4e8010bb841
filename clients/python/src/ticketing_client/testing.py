"""An in-memory lock server for your tests. It opens no socket.

fake = Fake()
shop = Shop(locks=fake.client())
fake.fail_next(HeldError())
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from ._arguments import SHARED, Dismissal, Keys
from ._async import AsyncClient
from ._backend import Backend
from ._blocking import Client
from ._calls import POSITION, Acquire, Listener, Release
from ._config import Config
from ._errors import (
    ClosedError,
    DismissedError,
    HeldError,
    IndeterminateError,
    InvalidArgumentError,
    TicketingError,
    TimedOutError,
    UnconfirmedReleaseError,
)
from ._events import Hook
from ._limits import NEVER, POLL_S
from ._runtime import RLock, now, sleep, start_thread, unix_time
from ._wire import WAIT_UNKNOWN

__all__ = ["Fake"]

_Client = TypeVar("_Client", Client, AsyncClient)
_POSITION_INTERVAL_S = 1

_last_token = 0
_token_lock = RLock()


class Fake:
    """A lock table with FIFO queues, rising tokens, all modes, key sets and dismissal.

    All its clients compete for the same keys. Leases and waits take real time, even if the test
    freezes the clock; use `lose` to end a lease early.

    Tokens follow the wall clock, and every fake has the domain `single:` followed by 32 zeros. So a
    later fake, in any process, passes the fences that this one leaves in a database.
    """

    def __init__(self) -> None:
        self._table = _Table()

    def client(self, *, on_event: Hook | None = None) -> Client:
        """Return a new blocking client of this fake."""
        return self._attach(Client, on_event)

    def async_client(self, *, on_event: Hook | None = None) -> AsyncClient:
        """Return a new asyncio client of this fake."""
        return self._attach(AsyncClient, on_event)

    def fail_next(self, error: TicketingError) -> None:
        """Make the next valid acquire raise `error` and hold nothing. Calls apply in order."""
        if not isinstance(error, TicketingError):
            raise InvalidArgumentError("fail_next needs an error instance, such as HeldError()")
        self._table.failures.append(error)

    def lose(self, key: str) -> None:
        """End every hold of `key`, as if an operator had released it. A key set ends as a whole."""
        self._table.run(self._table.lose, Keys([key]).names[0])

    def _attach(self, client_type: type[_Client], on_event: Hook | None) -> _Client:
        client = client_type(Config("localhost:5225", token="", on_event=on_event))
        client._new_backend = partial(_Session, self._table)
        return client


@dataclass
class _Key:
    # The `max_holders` of each grant and reservation.
    holders: dict[Acquire, int] = field(default_factory=dict)
    waiters: deque[Acquire] = field(default_factory=deque)
    # When an acquire first had to wait, and the number of grants since.
    first_wait_at: float = NEVER
    grants: int = 0

    def position(self, call: Acquire) -> tuple[int, int]:
        ahead = self.waiters.index(call)
        if not self.grants:
            return ahead, WAIT_UNKNOWN
        return ahead, round(1000 * (now() - self.first_wait_at) * (ahead + 1) / self.grants)

    def admits(self, mode: int) -> bool:
        return all(it == SHARED or it > len(self.holders) for it in (mode, *self.holders.values()))


class _Table:
    def __init__(self) -> None:
        self.failures: deque[TicketingError] = deque()
        self._keys: dict[str, _Key] = {}
        # The key that each waiter is queued for.
        self._waiting: dict[Acquire, str] = {}
        # When to check each watching waiter's position next, in that order.
        self._watchers: deque[tuple[float, Acquire]] = deque()
        # The end and the reason of each key's last dismissal.
        self._dismissals: dict[str, tuple[float, str]] = {}
        self._grants: dict[int, Acquire] = {}
        self._lock = RLock()
        self._commands: deque[Callable[[], object]] = deque()
        self._is_running = self._is_ticking = False

    def run(self, command: Callable[..., object], *args: object) -> None:
        """Run one command at a time. A finalizer that interrupts a command only queues its own."""
        with self._lock:
            self._commands.append(partial(command, *args))
            while self._commands and not self._is_running:
                try:
                    self._is_running = True
                    self._expire()
                    self._commands.popleft()()
                    self._admit()
                finally:
                    self._is_running = False

    def acquire(self, call: Acquire) -> None:
        if self.failures:
            call.end(self.failures.popleft())
            return
        self._advance(call)
        self._admit()
        if call in self._waiting and call.wait_until is None:
            self.remove(call, HeldError())
        elif call in self._waiting:
            self._report_position(call)
            if not self._is_ticking:
                start_thread(self._tick)
                self._is_ticking = True

    def release(self, call: Release) -> None:
        grant = self._grants.get(call.token)
        if not grant or not grant.keys.modes.keys() & call.keys.names:
            call.was_current = False
        elif grant.keys.names != call.keys.names:
            call.end(InvalidArgumentError("the token was granted for a different set of keys"))
            return
        else:
            if call.dismissal:
                self._dismiss(call.dismissal)
            self.remove(grant)
        call.end()

    def lose(self, name: str) -> None:
        for grant in [it for it in self._grants.values() if name in it.keys.names]:
            self.remove(grant)

    def remove(self, call: Acquire, error: TicketingError | None = None) -> None:
        """Remove a grant, or end a waiter with `error`."""
        for name in call.keys.names:
            self._keys.get(name, _Key()).holders.pop(call, None)
        if call.release:
            self._grants.pop(call.release.token, None)
        elif call in self._waiting:
            self._keys[self._waiting.pop(call)].waiters.remove(call)
            call.end(error)

    def _dismiss(self, dismissal: Dismissal) -> None:
        for name in dismissal.keys:
            earlier, _ = self._dismissals.pop(name, (0.0, ""))
            if dismissal.reason:
                until = max(earlier, now() + dismissal.duration_ms / 1000)
                self._dismissals[name] = until, dismissal.reason
                for waiter in [it for it in self._keys[name].waiters if it.is_dismissible]:
                    self.remove(waiter, DismissedError(name, dismissal.reason))

    def _report_position(self, call: Acquire) -> None:
        if call.reports_position and call in self._waiting:
            position = self._keys[self._waiting[call]].position(call)
            if not call.position or call.position[0] != position[0]:
                call.position = position
                call.notify(POSITION)
            self._watchers.append((now() + _POSITION_INTERVAL_S, call))

    def _advance(self, call: Acquire) -> None:
        """Queue for the first key that is not reserved yet, or grant them all."""
        for name in call.keys.names:
            key = self._keys.setdefault(name, _Key())
            if call not in key.holders:
                key.waiters.append(call)
                self._waiting[call] = name
                until, reason = self._dismissals.get(name, (0.0, ""))
                if call.is_dismissible and now() < until:
                    self.remove(call, DismissedError(name, reason))
                return
        del self._waiting[call]
        token = _next_token()
        self._grants[token] = call
        call.grant(token, "single:" + "0" * 32, now())
        call.end()

    def _admit(self) -> None:
        has_progress = True
        while has_progress:
            has_progress = False
            for name, key in list(self._keys.items()):
                while key.waiters and key.admits(mode := key.waiters[0].keys.modes[name]):
                    call = key.waiters.popleft()
                    key.holders[call] = mode
                    key.grants += key.first_wait_at != NEVER
                    self._advance(call)
                    has_progress = True
                if key.waiters and key.waiters[0].wait_until is not None:
                    key.first_wait_at = min(key.first_wait_at, now())
                if not key.holders:
                    del self._keys[name]

    def _expire(self) -> None:
        time = now()
        due = [(call.valid_until, call) for call in self._grants.values()]
        due += [(call.wait_until or time, call) for call in self._waiting]
        for at, call in sorted((it for it in due if it[0] <= time), key=lambda it: it[0]):
            # An earlier expiry may have turned this waiter into a holder.
            if call.valid_until <= at:
                self.remove(call, TimedOutError())
                self._admit()
        while self._watchers and self._watchers[0][0] <= time:
            self._report_position(self._watchers.popleft()[1])

    def _tick(self) -> None:
        """Expire leases and waits, and report positions, for as long as there is a waiter."""
        while True:
            sleep(POLL_S)
            with self._lock:
                self.run(lambda: None)
                if not self._waiting:
                    self._is_ticking = False
                    return


class _Session(Backend):
    def __init__(self, table: _Table, config: Config) -> None:
        super().__init__(config)
        self._table = table
        self._unclaimed: dict[Acquire, bool] = {}
        self._is_closed = False

    def acquire(self, call: Acquire) -> None:
        self._table.run(self._acquire, call)

    def claim(self, call: Acquire) -> bool:
        return self._unclaimed.pop(call, False)

    def abandon(self, call: Acquire) -> None:
        self.claim(call)
        self._table.run(self._table.remove, call)

    def release(self, call: Release, listener: Listener | None = None) -> None:
        self._table.run(self._release, call)
        if listener:
            self._table.run(listener, None)

    def close(self, listener: Listener | None = None) -> None:
        self._table.run(self._close)
        if listener:
            self._table.run(listener, None)

    def connection_error(self) -> None:
        return None

    def _acquire(self, call: Acquire) -> None:
        if self._is_closed:
            call.end(ClosedError())
        else:
            self._unclaimed[call] = True
            self._table.acquire(call)

    def _release(self, call: Release) -> None:
        if call.has_ended():
            return
        if self._is_closed:
            call.end(UnconfirmedReleaseError("the client is closed"))
        else:
            self._table.release(call)

    def _close(self) -> None:
        self._is_closed = True
        for call in filter(self.claim, self._unclaimed.copy()):
            self._table.remove(call, IndeterminateError("the client was closed before the reply"))


def _next_token() -> int:
    """The Unix time in microseconds, or more if this process has issued that already."""
    global _last_token
    with _token_lock:
        _last_token = max(_last_token + 1, int(unix_time() * 1e6))
        return _last_token
