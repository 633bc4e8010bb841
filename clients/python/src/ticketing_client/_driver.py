"""The I/O thread, which runs the core and owns the sockets.

Python raises `KeyboardInterrupt` only in the main thread, and callers only append to a queue. So
neither a signal nor a cancellation can leave a frame half written or the core half updated.
"""

import atexit
import os
import re
import selectors
import socket
import ssl
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from selectors import EVENT_READ, EVENT_WRITE
from typing import ParamSpec

from . import _wire as wire
from ._config import Config
from ._connect import connect
from ._core import Core
from ._limits import CHUNK_BYTES, NAME_MAX_BYTES, NEVER
from ._link import Link, State

_P = ParamSpec("_P")
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
# Unlike epoll, poll keeps no kernel state that a forked child would share with its parent.
_Selector = getattr(selectors, "PollSelector", selectors.SelectSelector)

_running: set["Driver"] = set()


class Driver:
    def __init__(self, config: Config) -> None:
        name = _default_name() if config.name is None else config.name
        self.core = Core(config, wire.hello(os.urandom(16), name))
        self.config = config
        self._pid = os.getpid()
        self._commands: deque[Callable[[], None]] = deque()
        self._sockets: dict[Link, socket.socket] = {}
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._wake_writer.setblocking(False)
        self._selector = _Selector()
        self._selector.register(self._wake_reader, EVENT_READ)
        self._is_polling = False
        self._stopped = threading.Event()
        _running.add(self)
        threading.Thread(target=self._run, name="ticketing-io", daemon=True).start()

    def is_inherited(self) -> bool:
        """Whether this is a forked child's copy, which has no thread."""
        return self._pid != os.getpid()

    def submit(self, command: Callable[_P, None], *args: _P.args, **kwargs: _P.kwargs) -> None:
        """Run `command` on the I/O thread. This takes no lock, so finalizers may call it."""
        if self.is_inherited():
            return
        self._commands.append(partial(command, *args, **kwargs))
        if self._stopped.is_set():
            # A stopped core only rejects calls, which is safe on any thread.
            self._run_commands()
        elif self._is_polling:
            with suppress(OSError):
                self._wake_writer.send(b"\0")

    def close(self) -> None:
        if not self.is_inherited():
            self.submit(self.core.close)
            self._stopped.wait()

    def close_sockets(self) -> None:
        for sock in (*self._sockets.values(), self._wake_writer, self._wake_reader):
            sock.close()

    def _run(self) -> None:
        try:
            while not self.core.is_stopped:
                self._turn()
        finally:
            self.core.stop()
            self.close_sockets()
            _running.discard(self)
            self._stopped.set()
            self._run_commands()

    def _turn(self) -> None:
        core = self.core
        deadline = core.next_timeout()
        timeout = None if deadline == NEVER else deadline - time.monotonic()
        self._is_polling = True
        events = self._selector.select(0 if self._commands else timeout)
        self._is_polling = False
        core.now = time.monotonic()
        # Read before running timers, so that a pause of this process does not look like silence.
        for key, mask in events:
            if key.data is None:
                self._wake_reader.recv(CHUNK_BYTES)
            elif mask & EVENT_READ:
                self._read(key.data)
        self._run_commands()
        if deadline <= core.now:
            for link in core.handle_timeout():
                threading.Thread(
                    target=self._dial, args=(link,), name="ticketing-connect", daemon=True
                ).start()
        self._flush()

    def _run_commands(self) -> None:
        for _ in range(len(self._commands)):
            try:
                command = self._commands.popleft()
            except IndexError:
                return
            command()

    def _read(self, link: Link) -> None:
        try:
            if not (data := self._sockets[link].recv(CHUNK_BYTES)):
                raise ConnectionError("closed by the server")
        except _WOULD_BLOCK:
            pass
        except OSError as error:
            self.core.disconnected(link, error)
        else:
            self.core.received(link, data)

    def _flush(self) -> None:
        has_progress = True
        while has_progress:
            self.core.now = time.monotonic()
            self.core.transmit()
            has_progress = any([self._write(link) for link in self._sockets if link.output])
        for link, sock in list(self._sockets.items()):
            if link.state is State.DOWN:
                self._selector.unregister(sock)
                self._sockets.pop(link).close()
            else:
                self._selector.modify(sock, EVENT_READ | (EVENT_WRITE if link.output else 0), link)

    def _write(self, link: Link) -> bool:
        try:
            del link.output[: self._sockets[link].send(link.output)]
        except _WOULD_BLOCK:
            return False
        except OSError as error:
            self.core.disconnected(link, error)
        return True

    def _dial(self, link: Link) -> None:
        """Connect on a short-lived thread, because name resolution blocks."""
        try:
            self.submit(self._adopt, link, connect(self.config, link))
        except (OSError, ValueError) as error:
            self.submit(self.core.disconnected, link, error)

    def _adopt(self, link: Link, sock: socket.socket) -> None:
        if self.core.is_stopped:
            sock.close()
            return
        self._sockets[link] = sock
        self._selector.register(sock, EVENT_READ, link)
        self.core.connected(link)


def _default_name() -> str:
    pid = f":{os.getpid()}"
    return re.sub("[^!-~]", "", socket.gethostname())[: NAME_MAX_BYTES - len(pid)] + pid


@atexit.register
def _finish_releases() -> None:
    for driver in _running.copy():
        driver.close()


def _close_inherited_sockets() -> None:
    """Close a forked child's copies of the sockets, which would keep the connections open."""
    while _running:
        _running.pop().close_sockets()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_inherited_sockets)
