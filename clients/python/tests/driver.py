"""The conformance driver: `driver.py asyncio|blocking [CLIENT_TOML]`. No file means the fake."""

import _thread
import asyncio
import ctypes
import gc
import os
import sys
import threading
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from itertools import chain
from queue import SimpleQueue

import ticketing_client as ticketing
from ticketing_client import _runtime
from ticketing_client.testing import Fake

FAILURES = {
    "held": ticketing.HeldError,
    "overloaded": ticketing.OverloadedError,
    "indeterminate": ticketing.IndeterminateError,
}

fake = Fake()
tickets = {}
# The result of each scope's work.
works = {}
# The task or thread of each acquire that can still be canceled.
pending = {}
# The keys in `pending` of each blocking crowd's calls.
crowds = {}
pending_lock = threading.RLock()


class WorkError(Exception):
    outcome = "work_failed"


class Crowd:
    """The arguments of a `crowd` command, parsed once for all its calls."""

    def __init__(self, client, calls, callback_ms, wait, lease, min_work, options, *keys):
        self.numbers = range(int(calls))
        self.is_scoped = "scope" in options
        self._client = client
        self._keys = list(zip(keys[::2], keys[1::2], strict=True))
        self._options = parse_options(wait, lease, min_work, options, self._on_queued)
        self._callback_s = int(callback_ms) / 1000
        self._positions = 0

    def acquire(self, number):
        keys = [with_mode(mode, key.replace("#", str(number))) for mode, key in self._keys]
        return self._client.acquire(keys if len(keys) > 1 else keys[0], **self._options)

    def summary(self, results):
        """Each result is that of a release, or an exception."""
        return self._positions, *chain.from_iterable(Counter(map(kind_of, results)).items())

    def _on_queued(self, _position):
        self._positions += 1
        if self._callback_s:
            time.sleep(self._callback_s)


def kind_of(result):
    if isinstance(result, bool):
        return "released" if result else "not_current"
    return "canceled" if isinstance(result, asyncio.CancelledError) else result.outcome


def emit(*fields):
    os.write(1, "\t".join(map(str, fields)).encode() + b"\n")


def hook(event):
    match event:
        case ticketing.AcquireEnded(keys, outcome, wait):
            emit("hook", "acquire_ended", outcome, int(wait * 1000), *keys)
        case ticketing.LockEnded(keys, outcome, hold):
            emit("hook", "lock_ended", outcome, int(hold * 1000), *keys)
        case ticketing.Connected(address):
            emit("hook", "connected", address)
        case ticketing.Disconnected(address, cause):
            emit("hook", "disconnected", address, cause)
    if os.environ["DRIVER_HOOK"] == "throw":
        raise WorkError
    if os.environ["DRIVER_HOOK"] == "block":
        threading.Event().wait()


@contextmanager
def reporting(id):
    try:
        yield
    except ticketing.DismissedError as error:
        emit(id, "error", error.outcome, error.key, error.reason)
    except (ticketing.TicketingError, WorkError, asyncio.CancelledError) as error:
        emit(id, "error", getattr(error, "outcome", "canceled"), error)


def millis(text):
    return timedelta(milliseconds=int(text))


def with_mode(mode, key):
    if mode == "exclusive":
        return key
    return ticketing.Shared(key) if mode == "shared" else ticketing.Permits(key, int(mode))


def parse_options(wait, lease, min_work, options, on_queued):
    return {
        "wait": millis(wait),
        "lease": millis(lease),
        "min_work": millis(min_work),
        "dismissible": "dismissible" in options,
        "on_queued": on_queued if "on_queued" in options else None,
    }


def acquire(client, id, wait, lease, min_work, options, *keys):
    def on_queued(position):
        wait = position.estimated_wait
        emit(id, "queued", position.ahead, "" if wait is None else round(wait * 1000))

    return client.acquire(
        map(with_mode, keys[::2], keys[1::2]),
        **parse_options(wait, lease, min_work, options, on_queued),
    )


def keep(id, ticket):
    pending.pop(id, None)
    tickets[id], works[id] = ticket, Future()
    emit(id, "acquired", ticket.token, int(ticket.time_left() * 1000), ticket.domain)


def release(client, command):
    match command:
        case ["release", target]:
            return tickets[target].release()
        case ["dismiss", target, duration, reason, *keys]:
            return tickets[target].release_and_dismiss(
                reason, keys or None, duration=millis(duration)
            )
        case ["reopen", target, *keys]:
            return tickets[target].release_and_reopen(keys or None)
        case ["release_token", token, *keys]:
            return client.release(keys, int(token))
    raise SystemExit(f"unknown command {command}")


def next_call():
    """Run the commands that do not wait, until one does."""
    while line := sys.stdin.buffer.readline():
        match line.decode().removesuffix("\n").split("\t"):
            case [_, "finish", target, "ok"]:
                works[target].set_result(None)
            case [_, "finish", target, "fail"]:
                works[target].set_exception(WorkError())
            case [id, "detach", target]:
                tickets.pop(target).detach()
                emit(id, "detached")
            case [id, "forget", target]:
                del tickets[target]
                gc.collect()
                emit(id, "done")
            case [id, "fail_next", kind]:
                fake.fail_next(FAILURES[kind]())
                emit(id, "done")
            case [id, "lose", key]:
                fake.lose(key)
                emit(id, "done")
            case [id, "try_config", path]:
                with reporting(id):
                    with ticketing.Client(ticketing.Config.from_file(path)) as client:
                        client.acquire("k", lease=30, wait=30).release()
                    emit(id, "done")
            case [id, *command]:
                return id, command
    return None


async def repeat_pairs_async(client, task, end):
    pairs = 0
    while time.monotonic() < end:
        ticket = await client.acquire(f"pairs/{task}", lease=30, wait=30)
        await ticket.release()
        pairs += 1
    return pairs


def repeat_pairs(client, task, end):
    pairs = 0
    while time.monotonic() < end:
        client.acquire(f"pairs/{task}", lease=30, wait=30).release()
        pairs += 1
    return pairs


async def call_in_crowd_async(crowd, number):
    if not crowd.is_scoped:
        return await (await crowd.acquire(number)).release()
    async with crowd.acquire(number):
        return True


async def run_crowd_async(id, crowd):
    tasks = [asyncio.create_task(call_in_crowd_async(crowd, number)) for number in crowd.numbers]
    results = asyncio.gather(*tasks, return_exceptions=True)
    # Canceling this cancels the tasks.
    pending[id] = results
    with suppress(asyncio.CancelledError):
        await results
    # Otherwise a later crowd's memory would include this one's tasks and errors.
    del pending[id]
    return [
        asyncio.CancelledError() if task.cancelled() else task.exception() or task.result()
        for task in tasks
    ]


def run_crowd(id, crowd, started):
    # Threads pass a lock one by one, whereas an event would have all compete for the interpreter.
    gate = threading.Lock()
    gate.acquire()
    begun, results = SimpleQueue(), SimpleQueue()
    crowds[id] = [(id, number) for number in crowd.numbers]

    def call(number):
        with gate:
            pass
        try:
            start = partial(crowd.acquire, number)
            ticket = acquire_on_thread((id, number), start, partial(begun.put, None))
            if not crowd.is_scoped:
                return ticket.release()
            with ticket:
                return True
        except (ticketing.TicketingError, asyncio.CancelledError) as error:
            return error

    for number in crowd.numbers:
        threading.Thread(target=lambda n: results.put(call(n)), args=[number], daemon=True).start()
    gate.release()
    for _ in crowd.numbers:
        begun.get()
    started.set()
    return [results.get() for _ in crowd.numbers]


async def execute_async(client, id, command):
    with reporting(id):
        match command:
            case ["acquire", *arguments]:
                keep(id, await acquire(client, id, *arguments))
            case ["scope", *arguments]:
                async with acquire(client, id, *arguments) as ticket:
                    keep(id, ticket)
                    await asyncio.wrap_future(works[id])
                emit(id, "done")
            case ["cancel", target]:
                if target in pending:
                    pending[target].cancel()
            case ["ending", target, margin]:
                await tickets[target].ending(millis(margin))
                emit(id, "ending", int(tickets[target].time_left() * 1000))
            case ["pairs", tasks, ms]:
                end = time.monotonic() + int(ms) / 1000
                loops = (repeat_pairs_async(client, task, end) for task in range(int(tasks)))
                emit(id, "pairs", sum(await asyncio.gather(*loops)))
            case ["crowd", *arguments]:
                crowd = Crowd(client, *arguments)
                emit(id, "crowd", *crowd.summary(await run_crowd_async(id, crowd)))
            case ["close"]:
                await client.aclose()
                emit(id, "closed")
            case _:
                emit(id, "released" if await release(client, command) else "not_current")


def acquire_on_thread(id, start, on_cancelable):
    """Let `cancel` raise an exception in this thread, as Ctrl-C does in the main thread."""
    try:
        pending[id] = ctypes.c_ulong(threading.get_ident())
        on_cancelable()
        return start()
    finally:
        with pending_lock:
            pending.pop(id, None)


def cancel_on_threads(ids):
    error = ctypes.py_object(asyncio.CancelledError)
    with pending_lock:
        for id in ids:
            if thread := pending.pop(id, None):
                ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, error)


def start_thread_between_cancels(function, args):
    """Until it runs, a new thread has its creator's ID (CPython 3.11) and would get its cancel."""
    running = SimpleQueue()

    def run():
        running.put(None)
        function(*args)

    with pending_lock:
        _thread.start_new_thread(run, ())
        running.get()


def execute_blocking(client, id, command, started):
    if command[0] not in ("acquire", "scope", "crowd"):
        started.set()
    start = partial(acquire, client, id, *command[1:])
    with reporting(id):
        match command:
            case ["acquire", *_]:
                keep(id, acquire_on_thread(id, start, started.set))
            case ["scope", *_]:
                with acquire_on_thread(id, start, started.set) as ticket:
                    keep(id, ticket)
                    works[id].result()
                emit(id, "done")
            case ["cancel", target]:
                cancel_on_threads(crowds.get(target, [target]))
            case ["ending", target, margin]:
                tickets[target].ending(millis(margin))
                emit(id, "ending", int(tickets[target].time_left() * 1000))
            case ["pairs", tasks, ms]:
                end = time.monotonic() + int(ms) / 1000
                with ThreadPoolExecutor(int(tasks)) as pool:
                    counts = pool.map(
                        lambda task: repeat_pairs(client, task, end), range(int(tasks))
                    )
                    emit(id, "pairs", sum(counts))
            case ["crowd", *arguments]:
                crowd = Crowd(client, *arguments)
                emit(id, "crowd", *crowd.summary(run_crowd(id, crowd, started)))
            case ["close"]:
                client.close()
                emit(id, "closed")
            case _:
                emit(id, "released" if release(client, command) else "not_current")


async def serve_async(client):
    # The client connects on first use, and the scenarios expect it to have started.
    with suppress(ticketing.TicketingError):
        await client.ready(0)
    emit(0, "started")
    while call := await asyncio.to_thread(next_call):
        pending[call[0]] = asyncio.create_task(execute_async(client, *call))


def serve_blocking(client):
    _runtime._thread.start_new_thread = start_thread_between_cancels
    with suppress(ticketing.TicketingError):
        client.ready(0)
    emit(0, "started")
    while call := next_call():
        started = threading.Event()
        threading.Thread(
            target=execute_blocking, args=(client, *call, started), daemon=True
        ).start()
        started.wait()


def main(interface, path=None):
    on_event = hook if os.environ.get("DRIVER_HOOK") else None
    config = path and ticketing.Config.from_file(path, on_event=on_event)
    if interface == "blocking":
        serve_blocking(ticketing.Client(config) if config else fake.client(on_event=on_event))
    else:
        client = ticketing.AsyncClient(config) if config else fake.async_client(on_event=on_event)
        asyncio.run(serve_async(client))


with reporting(0):
    main(*sys.argv[1:])
