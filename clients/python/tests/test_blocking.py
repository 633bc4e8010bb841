import gc
import inspect
import itertools
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from services import poll

import ticketing_client
from ticketing_client import (
    Client,
    Config,
    IndeterminateError,
    InvalidArgumentError,
    NotAcquiredError,
    Permits,
    UnconfirmedReleaseError,
)


def test_threads_exclude_each_other(client, key):
    tokens = []

    def work(_):
        with client.acquire(key, lease=250, wait=60) as ticket:
            tokens.append(ticket.token)
            time.sleep(0.001)
            tokens.append(ticket.token)

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(work, range(50)))
    assert tokens == sorted(tokens)
    assert len(set(tokens)) == 50


@pytest.mark.parametrize("name", [it for it in ticketing_client.__all__ if it.endswith("Error")])
def test_errors_can_be_constructed_and_pickled(name):
    arguments = ["key", "sold out"] if name == "DismissedError" else ["sold out"]
    error = getattr(ticketing_client, name)(*arguments)
    assert "sold out" in str(error) == str(pickle.loads(pickle.dumps(error)))


@pytest.mark.parametrize(
    "keys",
    [b"bytes", None, 7, [], ["a", 7], "\ud800", {"a": "shared"}, Permits("a", 2.5)],
    ids=ascii,
)
def test_invalid_keys(client, keys):
    with pytest.raises(InvalidArgumentError):
        client.acquire(keys, lease=1)


@pytest.mark.parametrize("option", ["lease", "wait", "min_work"])
@pytest.mark.parametrize("value", [-1, float("nan"), float("inf"), "1", None, True])
def test_durations_must_be_in_range(client, option, value):
    with pytest.raises(InvalidArgumentError, match=option):
        client.acquire("key", **{"lease": 1, option: value})


def test_ready_checks_the_settings(client, config):
    client.ready(60)
    wrong = Config(config.connect, token="not-the-right-token")
    assert "right" not in repr(wrong)
    with Client(wrong) as refused, pytest.raises(InvalidArgumentError, match="token"):
        refused.ready(60)


def test_ending_returns_at_the_margin_or_the_release(client, key):
    with client.acquire(key, lease=250) as ticket:
        ticket.ending(249.8)
        assert 0 < ticket.time_left() <= 249.8
        threading.Timer(0.05, ticket.release).start()
        ticket.ending()
        assert ticket.time_left() == 0
    assert ticket.release()


def test_sigint_cancels_a_waiter(client, key):
    interrupt = threading.Timer(0.05, signal.pthread_kill, [threading.get_ident(), signal.SIGINT])
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with client.acquire(key, lease=250), pytest.raises(KeyboardInterrupt):
        client.acquire(key, lease=250, wait=250, on_queued=lambda _: interrupt.start())
    client.acquire(key, lease=250, wait=20).release()


def interrupt_at(step, spared):
    """Return a trace function that raises KeyboardInterrupt at its `step`th event."""
    steps = itertools.count()

    def trace(frame, event, _):
        # Unlike a signal, an exception from these events would skip the generator's handlers.
        if event != "line" and frame.f_code.co_flags & inspect.CO_GENERATOR:
            return trace
        if (frame.f_code.co_name, event) == ("acquire", "return"):
            return trace
        if frame.f_code.co_name not in spared and next(steps) == step:
            raise KeyboardInterrupt
        return trace

    return trace


def test_keyboard_interrupt_at_every_line_leaks_nothing(client, key):
    # No Python code can guard the entry into these. An interrupt there leaves the lock to expire.
    spared = ("lock_and_unlock", "__enter__", "__exit__")

    def lock_and_unlock():
        with client.acquire(key, lease=250, wait=20):
            pass

    lock_and_unlock()
    gc.collect()
    for step in itertools.count():
        try:
            sys.settrace(interrupt_at(step, spared))
            lock_and_unlock()
            break
        except KeyboardInterrupt:
            pass
        finally:
            sys.settrace(None)
        assert client.acquire(key, lease=250, wait=20).release(), step
    assert step > 100


def test_ticket_keeps_its_client_open_and_collecting_both_keeps_the_lock(client, config, key):
    ticket = Client(config).acquire(key, lease=250)
    gc.collect()
    assert ticket.release()
    ticket = Client(config).acquire(key, lease=250)
    token, driver = ticket.token, ticket._hold.backend
    del ticket
    poll(lambda: driver._is_stopped or None)
    assert client.release(key, token)


def test_close_fails_waiters(client, config, key):
    other = Client(config)
    with client.acquire(key, lease=250), pytest.raises(IndeterminateError):
        other.acquire(key, lease=250, wait=250, on_queued=lambda _: other.close())
    with pytest.raises(NotAcquiredError, match="closed"):
        other.acquire(key, lease=250)


def test_close_keeps_held_locks(client, config):
    key = os.urandom(8).hex()
    with Client(config) as other:
        ticket = other.acquire(key, lease=250)
    with ticket, pytest.raises(UnconfirmedReleaseError):
        ticket.release()
    with pytest.raises(NotAcquiredError):
        client.acquire(key, lease=250)


@pytest.mark.parametrize(
    "script", ["fork_with_held_lock", "fork_under_load", "exit_without_close", "thread_limit"]
)
def test_process(script, key):
    path = os.path.join(os.path.dirname(__file__), "processes.py")
    subprocess.run([sys.executable, path, script, key], check=True, timeout=280)


def test_detach_and_release_exclude_each_other(client, key):
    with client.acquire(key, lease=250) as released:
        pass
    with pytest.raises(InvalidArgumentError):
        released.detach()
    with client.acquire(key, lease=250) as detached:
        detached.detach()
        with pytest.raises(InvalidArgumentError):
            detached.release()
    assert client.release(key, detached.detach())
