"""Clocks, threads, sockets and greenlet hubs that work however the application has patched Python.

gevent, eventlet and freezegun replace parts of the standard library, before or after this module
is imported. So I/O always runs on a native thread with unpatched functions, and only a waiting
caller adapts to its runtime.
"""

from __future__ import annotations

import _socket
import importlib.util
import os
import socket
import sys
import weakref
from _queue import SimpleQueue
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from ._limits import CHUNK_BYTES, NEVER


def _unpatched(name: str) -> Any:
    """Load a private instance of a module that is written in C."""
    spec = importlib.util.find_spec(name)
    assert spec and spec.loader
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


_select, _thread, _time = map(_unpatched, ("select", "_thread", "time"))
thread_id: Callable[[], int] = _thread.get_ident
_main_thread = thread_id()

# This clock is monotonic too. Some versions of time-machine patch `monotonic` itself, in C.
now: Callable[[], float] = _time.perf_counter
MONOTONIC_OFFSET = _time.monotonic() - now() if sys.platform == "win32" else 0
_UNIX_OFFSET: float = _time.time() - now()
_thread_time: Callable[[], float] = getattr(_time, "thread_time", now)
sleep: Callable[[float], None] = _time.sleep
# Code that holds one of these must not switch greenlets, unless all acquires are non-blocking.
Lock, RLock = _thread.allocate_lock, _thread.RLock


def unix_time() -> float:
    """The wall clock, ignoring any change that a test makes after this module's import."""
    return now() + _UNIX_OFFSET


def blocking_clock() -> Callable[[], float]:
    """The clock that tells how long the current code keeps other callers from running.

    A task or greenlet blocks its scheduler even while it sleeps. A thread only competes for CPU.
    """
    running_loop = _loaded("asyncio", "_get_running_loop")
    return now if (running_loop and running_loop()) or current_hub() else _thread_time


def start_thread(function: Callable[..., object], *args: object) -> None:
    """Start a native daemon thread. At the thread limit, this raises RuntimeError."""
    _thread.start_new_thread(function, args)


def spawn(function: Callable[[], None]) -> None:
    """Run application code in the background: on a greenlet if its locks are patched."""
    if hub := _main_hubs.get(os.getpid()):
        hub.call_soon(partial(hub.spawn, function))
    else:
        start_thread(function)


# Sockets


class Socket(_socket.socket):
    """A non-blocking socket. A forked child closes its copy, which would keep a connection open."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        _sockets.add(self)
        self.setblocking(False)


def socket_pair() -> list[Socket]:
    pair = getattr(_socket, "socketpair", socket.socketpair)()
    return [Socket(fileno=sock.detach()) for sock in pair]


class Poller:
    """Waits for a fixed set of sockets."""

    def __init__(self, readers: Collection[Socket], writers: Collection[Socket]) -> None:
        self.readers = readers
        self.writers = writers
        self._sockets = {sock.fileno(): sock for sock in (*readers, *writers)}
        self._poll = _select.poll() if hasattr(_select, "poll") else None
        if self._poll:
            for fd, sock in self._sockets.items():
                mask = _select.POLLIN * (sock in readers) | _select.POLLOUT * (sock in writers)
                self._poll.register(fd, mask)

    def wait(self, deadline: float) -> list[Socket]:
        """Wait until one of the sockets is ready or has failed, and return all such sockets."""
        timeout = None if deadline == NEVER else max(0, deadline - now())
        if self._poll:
            return [self._sockets[fd] for fd, _ in self._poll.poll(timeout and timeout * 1000)]
        groups = _select.select(self.readers, self.writers, self.writers, timeout)
        return [sock for ready in groups for sock in ready]


def poll(readers: Collection[Socket], writers: Collection[Socket], deadline: float) -> list[Socket]:
    return Poller(readers, writers).wait(deadline)


def _after_fork() -> None:
    global _main_thread
    _main_thread = thread_id()
    for sock in list(_sockets):
        sock.close()


_sockets: weakref.WeakSet[Socket] = weakref.WeakSet()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)


# Greenlets


class Hub(NamedTuple):
    """One thread's gevent or eventlet scheduler. Only `call_soon` works from other threads."""

    call_soon: Callable[[Callable[[], object]], object]
    spawn: Callable[[Callable[[], None]], object]
    sleep: Callable[[float], object]
    semaphore: Callable[[int], Any]


# By process id, if the standard library is patched.
_main_hubs: dict[int, Hub] = {}


def current_hub() -> Hub | None:
    """Return the scheduler that a native wait on this thread would block."""
    if "greenlet" not in sys.modules or not (getcurrent := _loaded("greenlet", "getcurrent")):
        return None
    is_main, current = thread_id() == _main_thread, getcurrent()
    if not is_main and current.parent is None:
        return None
    for make_hub, patches, task_type in (
        (_gevent_hub, _loaded("gevent.monkey", "saved"), _loaded("gevent", "Greenlet")),
        (
            _eventlet_hub,
            _loaded("eventlet.patcher", "already_patched"),
            _loaded("eventlet.greenthread", "GreenThread"),
        ),
    ):
        if patches or isinstance(current, task_type or ()):
            hub = make_hub()
            if patches and is_main:
                _main_hubs[os.getpid()] = hub
            return hub
    return None


def _loaded(module: str, name: str) -> Any:
    return getattr(sys.modules.get(module), name, None)


def _gevent_hub() -> Hub:
    import gevent.lock

    call_soon = gevent.get_hub().loop.run_callback_threadsafe
    return Hub(call_soon, gevent.spawn, gevent.sleep, gevent.lock.Semaphore)


def _eventlet_hub() -> Hub:
    """eventlet has no thread-safe call, so each of its hubs gets a socket that wakes it."""
    import eventlet.hubs

    scheduler = eventlet.hubs.get_hub()
    hub: Hub
    pid, hub = vars(scheduler).get("_ticketing", (0, None))
    if pid == os.getpid():
        return hub
    # Not a `Socket`: closing it in a forked child would break the inherited hub.
    reader, writer = eventlet.patcher.original("socket").socketpair()
    calls: SimpleQueue[Callable[[], object]] = SimpleQueue()
    pid = os.getpid()

    def call_soon(function: Callable[[], object]) -> None:
        calls.put(function)
        with suppress(BlockingIOError):
            writer.send(b"\0")

    def run_calls(_fd: int) -> None:
        # A child must not consume its parent's wakeups.
        if pid == os.getpid():
            with suppress(BlockingIOError):
                reader.recv(CHUNK_BYTES)
            while not calls.empty():
                calls.get()()

    reader.setblocking(False)
    writer.setblocking(False)
    hub = Hub(call_soon, eventlet.spawn_n, eventlet.sleep, eventlet.Semaphore)
    scheduler.add(scheduler.READ, reader.fileno(), run_calls, lambda _: None, lambda: None)
    scheduler._ticketing = pid, hub
    return hub
