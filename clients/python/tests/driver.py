"""The conformance driver: `driver.py asyncio|blocking [CLIENT_TOML]`. No file means the fake."""

import _thread
import asyncio
import ctypes
import gc
import os
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import timedelta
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
pending_lock = threading.RLock()


class WorkError(Exception):
    outcome = "work_failed"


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


def acquire(client, id, wait, lease, min_work, options, *keys):
    def on_queued(position):
        wait = position.estimated_wait
        emit(id, "queued", position.ahead, "" if wait is None else round(wait * 1000))

    return client.acquire(
        map(with_mode, keys[::2], keys[1::2]),
        wait=millis(wait),
        lease=millis(lease),
        min_work=millis(min_work),
        dismissible="dismissible" in options,
        on_queued=on_queued if "on_queued" in options else None,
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
            case ["close"]:
                await client.aclose()
                emit(id, "closed")
            case _:
                emit(id, "released" if await release(client, command) else "not_current")


def acquire_on_thread(client, id, arguments, started):
    """Let `cancel` raise an exception in this thread, as Ctrl-C does in the main thread."""
    try:
        pending[id] = ctypes.c_ulong(threading.get_ident())
        started.set()
        return acquire(client, id, *arguments)
    finally:
        with pending_lock:
            pending.pop(id, None)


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
    if command[0] not in ("acquire", "scope"):
        started.set()
    with reporting(id):
        match command:
            case ["acquire", *arguments]:
                keep(id, acquire_on_thread(client, id, arguments, started))
            case ["scope", *arguments]:
                with acquire_on_thread(client, id, arguments, started) as ticket:
                    keep(id, ticket)
                    works[id].result()
                emit(id, "done")
            case ["cancel", target]:
                with pending_lock:
                    if thread := pending.pop(target, None):
                        error = ctypes.py_object(asyncio.CancelledError)
                        ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, error)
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
