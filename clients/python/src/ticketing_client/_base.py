"""The parts that the blocking and asyncio interfaces share."""

import os
import threading
import time
import warnings
import weakref

from ._calls import Acquire, Listener
from ._config import Config
from ._driver import Driver
from ._errors import InvalidArgumentError, NotAcquiredError, Reason, log

READY_POLL_S = 0.01


class BaseClient:
    config: Config
    """The client's settings."""

    def __init__(self, config: Config | str) -> None:
        """Create a client, which connects on first use.

        Args:
            config: The settings, or the `host:port` of a single server on loopback.
        """
        self.config = config if isinstance(config, Config) else Config(config)
        self._driver: Driver | None = None
        self._is_closed = False
        self._locks: dict[int, threading.Lock] = {}

    def _lock(self) -> threading.Lock:
        """One lock per process, because another thread may hold the parent's during a fork."""
        return self._locks.setdefault(os.getpid(), threading.Lock())

    def _started(self) -> Driver:
        if self._driver and not self._driver.is_inherited():
            return self._driver
        with self._lock():
            if self._is_closed:
                raise NotAcquiredError(Reason.CLOSED)
            if not self._driver or self._driver.is_inherited():
                self._driver = driver = Driver(self.config)
                weakref.finalize(self, driver.submit, driver.core.close).atexit = False
            return self._driver

    def _start_close(self) -> Driver | None:
        with self._lock():
            self._is_closed = True
        if self._driver:
            self._driver.submit(self._driver.core.close)
        return self._driver

    def _is_ready(self, deadline: float) -> bool:
        router = self._started().core.router
        if self._is_closed:
            raise NotAcquiredError(Reason.CLOSED)
        if router.route():
            return True
        if router.is_refused():
            raise InvalidArgumentError(router.problem())
        if time.monotonic() >= deadline:
            raise NotAcquiredError(Reason.NOT_CONNECTED, router.problem())
        return False


class BaseTicket:
    token: int
    """The fencing token. Send it with every write, and have the database reject older ones."""
    keys: tuple[str, ...]
    """The locked keys, sorted."""
    domain: str
    """The issuer of the token. Tokens are comparable only within one domain."""

    def __init__(self, client: BaseClient, driver: Driver, call: Acquire) -> None:
        """@private Take the grant of an ended acquire, or raise its error."""
        if call.error:
            raise call.error
        assert call.release
        left = max(0.0, call.valid_until - time.monotonic())
        if left == 0 or left < call.min_work_s:
            raise NotAcquiredError(Reason.LEASE_TOO_SHORT, f"{left:.3f} s left")
        if not driver.core.claim(call):
            raise NotAcquiredError(Reason.CLOSED)
        self.token = call.release.token
        self.keys = call.keys.names
        self.domain = client.config.domain
        self._driver = driver
        self._release = call.release
        self._valid_until = call.valid_until
        self._ending_listeners: list[Listener] = []
        # This also covers a KeyboardInterrupt just outside the `with` block's protection.
        self._finalizer = weakref.finalize(self, _release_dropped, client, driver, call)
        self._finalizer.atexit = False

    def time_left(self) -> float:
        """Return a lower bound on the lease's remaining seconds.

        It is 0 after `release`, and in a forked child, which does not hold its parent's locks.
        """
        if self._driver.is_inherited():
            return 0.0
        return max(0.0, self._valid_until - time.monotonic())

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {' '.join(self.keys)!r} token={self.token}>"

    def _start_release(self, listener: Listener | None) -> None:
        if self._valid_until and not self.time_left():
            log.warning("%r outlived its lease; use a longer lease", self)
        self._valid_until = 0.0
        self._driver.submit(self._driver.core.release, self._release, listener)
        self._finalizer.detach()
        for ending in self._ending_listeners.copy():
            ending(None)

    def _release_result(self) -> bool:
        if self._release.error:
            raise self._release.error
        return self._release.was_current


def _release_dropped(_keep_open: BaseClient, driver: Driver, call: Acquire) -> None:
    if not driver.is_inherited():
        driver.submit(driver.core.abandon, call)
        message = "a lock was released because its ticket was garbage-collected; use a `with` block"
        # Python hides a ResourceWarning by default, and the caller may still rely on the lock.
        warnings.warn(message, RuntimeWarning, stacklevel=1)
