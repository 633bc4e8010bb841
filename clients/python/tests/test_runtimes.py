"""Patched runtimes, replaced clocks, failing threads and blocking application code."""

import asyncio
import dataclasses
import logging
import queue
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import freezegun
import pytest
import time_machine
from services import http, poll

from ticketing_client import (
    AsyncClient,
    Client,
    Disconnected,
    IndeterminateError,
    TimedOutError,
    UnavailableError,
    UnconfirmedReleaseError,
)
from ticketing_client import _limits as limits
from ticketing_client._core import Core
from ticketing_client.testing import Fake

TESTS = Path(__file__).parent


@pytest.mark.parametrize("library", ["gevent", "eventlet"])
@pytest.mark.parametrize("when", ["before_import", "after_import", "after_use", "never"])
def test_monkey_patching(library, when, key):
    subprocess.run(
        [sys.executable, TESTS / "green.py", library, when, key], check=True, timeout=280
    )


@pytest.mark.parametrize("options", [["--preload"], []], ids=str)
def test_gunicorn_with_gevent(services, options, key):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "gunicorn", "wsgi", "-k", "gevent", "--workers=2"]
        command += ["--no-control-socket", f"--bind=fd://{listener.fileno()}", *options]
        services.spawn("gunicorn", command, cwd=TESTS, pass_fds=[listener.fileno()])
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/?{key}"
    with ThreadPoolExecutor(10) as pool:
        assert len(set(pool.map(lambda _: http.open(url, timeout=60).read(), range(40)))) == 40


@pytest.mark.parametrize("is_fake", [False, True])
@pytest.mark.parametrize("tool", ["freezegun", "time_machine"])
def test_replaced_clock(config, key, tool, is_fake):
    async def scenario():
        async with Fake().async_client() if is_fake else AsyncClient(config) as client:
            await client.ready(60)
            async with client.acquire(key, lease=250) as ticket:
                clock.move_to("2040-01-01")
                await ticket.ending(249.9)
                assert 0 < ticket.time_left() <= 249.9
                with pytest.raises((TimedOutError, IndeterminateError)):
                    await client.acquire(key, lease=250, wait=0.05)

    freeze = freezegun.freeze_time if tool == "freezegun" else time_machine.travel
    with freeze("2001-01-01", tick=False) as clock:
        asyncio.run(scenario())
        with Client("127.0.0.1:1") as client, pytest.raises(UnavailableError):
            client.acquire(key, lease=1, wait=0.05)


@pytest.mark.parametrize("freeze", [freezegun.freeze_time, time_machine.travel])
def test_tokens_rise_across_fakes_under_a_replaced_clock(freeze):
    def token():
        return Fake().client().acquire("k", lease=1).token

    first = token()
    with freeze("2001-01-01", tick=False):
        second = token()
    assert first < second < token()


@pytest.mark.parametrize("method", ["received", "transmit", "next_timeout", "connected"])
def test_io_thread_survives_an_exception(client, key, monkeypatch, caplog, method):
    def fail_once(*_):
        monkeypatch.undo()
        raise MemoryError

    monkeypatch.setattr(Core, method, fail_once)
    assert client.acquire(key, lease=250, wait=60).release()
    poll(lambda: "the I/O thread failed" in caplog.text or None)


def test_calls_end_although_the_io_thread_is_stuck(client, key, monkeypatch):
    ticket = client.acquire(key, lease=250)
    unstick = threading.Event()
    client._backend._submit(unstick.wait)
    with monkeypatch.context() as patch:
        patch.setattr(limits, "RELEASE_TIMEOUT_S", 0.01)
        patch.setattr(limits, "BACKEND_GRACE_S", 0.01)
        with pytest.raises(IndeterminateError, match="I/O thread"):
            client.acquire(key, lease=250, wait=0.01)
        with pytest.raises(UnconfirmedReleaseError, match="I/O thread"):
            ticket.release()
        client.close()
    unstick.set()


def test_a_blocking_program_does_not_import_asyncio():
    script = "import sys, ticketing_client; assert 'asyncio' not in sys.modules"
    subprocess.run([sys.executable, "-c", script], check=True)


def test_async_client_needs_no_executor(config, key):
    async def scenario():
        await asyncio.get_running_loop().shutdown_default_executor()
        async with AsyncClient(config) as client, client.acquire(key, lease=250):
            pass

    asyncio.run(scenario())


def test_blocked_logger_delays_neither_calls_nor_the_hook(config, key, caplog, monkeypatch):
    unblock, events = threading.Event(), queue.Queue()
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(
        logging.getLogger("ticketing_client"), "filters", [lambda _: unblock.wait()]
    )
    with Client(dataclasses.replace(config, on_event=events.put)) as client:
        assert client.acquire(key, lease=250).release()
    while not isinstance(events.get(), Disconnected):
        pass
    unblock.set()


def test_fake_opens_no_socket_and_serves_both_interfaces(monkeypatch):
    async def wait_in_a_task():
        acquire = fake.async_client().acquire
        async with acquire("k", lease=9, wait=60, on_queued=lambda _: first.release()) as second:
            assert second.token > first.token

    monkeypatch.setattr("ticketing_client._runtime.Socket.__init__", None)
    fake = Fake()
    first = fake.client().acquire("k", lease=250)
    asyncio.run(wait_in_a_task())
