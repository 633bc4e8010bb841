"""The I/O thread, which runs the core and owns the sockets. It never runs application code.

Python raises `KeyboardInterrupt` only in the main thread, and callers only append to a queue. So
neither a signal nor a cancellation can leave a frame half written or the core half updated.
"""

import atexit
import logging
import os
import re
import socket
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import ParamSpec

from . import _wire as wire
from ._backend import Backend
from ._calls import Acquire, Listener, QueuePosition, Release
from ._config import Config
from ._connect import Stream, connect
from ._core import Core
from ._errors import InvalidArgumentError, TicketingError, UnavailableError
from ._events import log
from ._limits import CHUNK_BYTES, GATHER_S, NAME_MAX_BYTES, NEVER, RECONNECT_MIN_S, TURN_JOBS_MAX
from ._link import CONNECTING, Link
from ._mailbox import run
from ._runtime import Poller, Socket, blocking_clock, now, sleep, socket_pair, start_thread
from ._threads import are_many_waking

_P = ParamSpec("_P")

_running: set["Driver"] = set()


class Driver(Backend):
    def __init__(self, config: Config) -> None:
        super().__init__(config)
        name = _default_name() if config.name is None else config.name
        self._core = Core(config, wire.hello(os.urandom(16), name), self.report)
        self._config = config
        self._commands: deque[Callable[[], None]] = deque()
        self._streams: dict[Link, Stream] = {}
        self._dialing: set[Link] = set()
        self._stop_listeners: list[Listener] = []
        self._is_polling = self._is_stopped = False
        # Whether the poll is a short wait for the commands of many woken threads.
        self._is_gathering = False
        # Whether the last turn left work, so that the next one must not wait.
        self._is_unfinished = False
        self._wake_reader, self._wake_writer = socket_pair()
        self._poller = Poller([self._wake_reader], [])
        try:
            start_thread(self._run)
        except RuntimeError:
            self._close_sockets()
            raise
        _running.add(self)

    def acquire(self, call: Acquire) -> None:
        self._submit(self._core.acquire, call)

    def deliver_position(self, call: Acquire, on_queued: Callable[[QueuePosition], object]) -> None:
        if call.has_ended():
            return
        pacer = self._core.pacer
        if not pacer.begin(call, now()):
            self._submit(pacer.defer, call)
            return
        clock = blocking_clock()
        started_at = clock()
        try:
            super().deliver_position(call, on_queued)
        finally:
            pacer.end(call, now(), clock() - started_at)

    def claim(self, call: Acquire) -> bool:
        return self._core.claim(call)

    def abandon(self, call: Acquire) -> None:
        self._submit(self._core.abandon, call)

    def release(self, call: Release, listener: Listener | None = None) -> None:
        self._submit(self._core.release, call, listener)

    def close(self, listener: Listener | None = None) -> None:
        self._submit(self._close, listener)

    def connection_error(self) -> TicketingError | None:
        router = self._core.router
        if router.route():
            return None
        return (InvalidArgumentError if router.is_refused() else UnavailableError)(router.problem())

    def _submit(self, command: Callable[_P, None], *args: _P.args, **kwargs: _P.kwargs) -> None:
        """Run `command` on the I/O thread. This takes no lock, so finalizers may call it.

        A forked child's copy has no I/O thread, so its commands never reach the server.
        """
        self._commands.append(partial(command, *args, **kwargs))
        if self._is_stopped:
            # A stopped core only rejects calls, which is safe on any thread.
            self._run_commands(len(self._commands))
        elif self._is_polling and not (self._is_gathering and are_many_waking()):
            self._wake()

    def _wake(self) -> None:
        """Interrupt the poll, with one system call for all the commands until the next one."""
        try:
            self._is_polling = False
            self._wake_writer.send(b"\0")
        except OSError:
            return
        except BaseException:
            # A signal may have arrived before the byte was sent.
            with suppress(OSError):
                self._wake_writer.send(b"\0")
            raise

    def _close(self, listener: Listener | None) -> None:
        self._core.close()
        if listener and self._is_stopped:
            listener(None)
        elif listener:
            self._stop_listeners.append(listener)

    def _run(self) -> None:
        while not self._core.is_stopped:
            try:
                self._turn()
            except BaseException as error:
                with suppress(BaseException):
                    self._recover(error)
                sleep(RECONNECT_MIN_S)
        self._close_sockets()
        _running.discard(self)
        self._is_stopped = True
        self._run_commands(len(self._commands))
        for listener in self._stop_listeners:
            listener(None)

    def _recover(self, error: BaseException) -> None:
        """After an error such as MemoryError, any stream may have lost bytes."""
        self._is_unfinished = True
        log(logging.ERROR, "the I/O thread failed; reconnecting", error)
        self._core.now = now()
        for link in self._streams:
            self._core.disconnected(link, ConnectionError(f"the I/O thread failed: {error!r}"))
        self._drop_closed_streams()

    def _close_sockets(self) -> None:
        for stream in self._streams.values():
            stream.sock.close()
        self._wake_writer.close()
        self._wake_reader.close()

    def _turn(self) -> None:
        """Do a bounded amount of each kind of work, so that none can starve the others."""
        core = self._core
        deadline, polled_at = core.next_timeout(), now()
        ready = self._poll(min(deadline, core.pacer.next_timeout()))
        core.now = now()
        if self._wake_reader in ready:
            self._wake_reader.recv(CHUNK_BYTES)
        for link, stream in self._streams.items():
            if stream.sock in ready:
                self._read(link, stream)
        self._run_commands(min(len(self._commands), TURN_JOBS_MAX))
        # Timers see the time before the poll. So wherever this process is paused, it reads what
        # has arrived before it declares a server silent.
        if deadline <= polled_at:
            core.now = polled_at
            core.handle_timeout()
        self._flush()
        self._drop_closed_streams()
        for link in core.router.links:
            if link.state is CONNECTING and link not in self._dialing:
                self._start_dial(link)
        core.pacer.wake_slice(now())

    def _poll(self, deadline: float) -> list[Socket]:
        readers, writers = [self._wake_reader], []
        for stream in self._streams.values():
            readers.append(stream.sock)
            if stream.unsent:
                writers.append(stream.sock)
        if readers != self._poller.readers or writers != self._poller.writers:
            self._poller = Poller(readers, writers)
        # Each system call hands the interpreter lock around, so one turn for all is much cheaper.
        self._is_gathering = are_many_waking()
        self._is_polling = True
        if self._is_gathering:
            deadline = min(deadline, now() + GATHER_S)
        if self._is_unfinished or (self._commands and not self._is_gathering):
            deadline = -NEVER
        ready = self._poller.wait(deadline)
        self._is_polling = self._is_unfinished = False
        return ready

    def _run_commands(self, count: int) -> None:
        for _ in range(count):
            try:
                command = self._commands.popleft()
            except IndexError:
                return
            command()

    def _read(self, link: Link, stream: Stream) -> None:
        try:
            if data := stream.receive():
                self._core.received(link, data, stream.has_backlog)
        except OSError as error:
            self._core.disconnected(link, error)

    def _flush(self) -> None:
        self._core.now = now()
        has_more = self._core.transmit()
        for link, stream in self._streams.items():
            if (link.output or stream.unsent) and link.is_open() and self._write(link, stream):
                self._is_unfinished |= has_more or not link.is_open()

    def _write(self, link: Link, stream: Stream) -> bool:
        """Return whether the link's output was consumed."""
        try:
            stream.send()
            if stream.unsent or not link.output:
                return False
            stream.send(bytes(link.output))
            link.output.clear()
            self._core.written(link, now())
        except OSError as error:
            # The server may have sent a grant before it closed the connection.
            self._read(link, stream)
            while stream.has_backlog and link.is_open():
                self._read(link, stream)
            self._core.disconnected(link, error)
        return True

    def _drop_closed_streams(self) -> None:
        for link in [link for link in self._streams if not link.is_open()]:
            self._streams.pop(link).sock.close()

    def _start_dial(self, link: Link) -> None:
        """Connect on a short-lived thread, because name resolution blocks."""
        try:
            start_thread(self._dial, link)
            self._dialing.add(link)
        except RuntimeError as error:
            self._core.disconnected(link, error)

    def _dial(self, link: Link) -> None:
        try:
            self._submit(self._adopt, link, *connect(self._config, link.address))
        except BaseException as error:
            self._submit(self._fail_dial, link, error)

    def _fail_dial(self, link: Link, error: BaseException) -> None:
        self._dialing.discard(link)
        if not self._core.is_stopped:
            self._core.disconnected(link, error)

    def _adopt(self, link: Link, stream: Stream, slot: int) -> None:
        self._dialing.discard(link)
        if self._core.is_stopped:
            stream.sock.close()
            return
        self._streams[link] = stream
        self._core.connected(link, slot)
        self._core.received(link, stream.unread)


def _default_name() -> str:
    pid = f":{os.getpid()}"
    return re.sub("[^!-~]", "", socket.gethostname())[: NAME_MAX_BYTES - len(pid)] + pid


@atexit.register
def _finish_releases() -> None:
    for driver in _running.copy():
        run(driver.shut_down())
