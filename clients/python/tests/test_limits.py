"""Bounds that the conformance suite does not reach."""

import struct
import threading

import pytest
from services import poll

from ticketing_client import Config, Ticket, UnavailableError
from ticketing_client import _limits as limits
from ticketing_client._arguments import Keys
from ticketing_client._calls import POSITION, Acquire, Release
from ticketing_client._core import Core
from ticketing_client._events import Reporter
from ticketing_client._link import State
from ticketing_client._mailbox import run
from ticketing_client._router import Router
from ticketing_client._runtime import now
from ticketing_client._wire import Topology, frame
from ticketing_client.testing import Fake

KEYS = Keys("key")


@pytest.fixture
def core():
    return Core(Config("localhost:1"), b"", print)


def acquire(core):
    call = Acquire(KEYS, now=0, lease=1, wait=60, min_work=0, dismissible=False)
    core.acquire(call)
    return call


def test_pending_acquires_are_bounded(core):
    calls = [acquire(core) for _ in range(limits.ACQUIRES_MAX)]
    assert not calls[-1].error
    assert isinstance(acquire(core).error, UnavailableError)
    core.abandon(calls[0])
    assert not acquire(core).error


def test_pending_releases_are_bounded(core):
    calls = [Release(KEYS, 1) for _ in range(limits.RELEASES_MAX + 1)]
    for call in calls:
        core.release(call)
    assert [call for call in calls if call.error] == calls[-1:]


def test_a_full_link_still_takes_releases(core):
    link = core.router.links[0]
    core.connected(link, 255)
    core.received(link, frame(b"h", struct.pack(">BQB", 2, 1, 255)))
    link.requests = dict.fromkeys(range(-limits.IN_FLIGHT_MAX, 0))
    waiting, release = acquire(core), Release(KEYS, 1)
    core.release(release)
    core.transmit()
    assert (waiting.attempt, release.attempt) == (0, 1)


def test_discovered_links_are_bounded():
    router = Router(Config("localhost:1", identity="ab" * 32))
    for port in range(2, 100):
        router.links[0].topology = Topology(addresses=(f"localhost:{port}",))
        router.discover(0)
        router.links[-1].state = State.CONNECTING
    assert len(router.links) == 1 + limits.DISCOVERED_LINKS_MAX


def test_events_for_a_slow_hook_are_bounded_and_drops_are_logged(caplog):
    seen, unblock = [], threading.Event()
    report = Reporter(lambda event: (seen.append(event), unblock.wait()))
    report(-1)
    poll(lambda: seen or None)
    for number in range(limits.EVENTS_MAX + 3):
        report(number)
    unblock.set()
    poll(lambda: ("dropped 3 events" in caplog.text and len(seen) > limits.EVENTS_MAX) or None)
    assert seen == list(range(-1, limits.EVENTS_MAX))


def test_slow_callback_skips_old_positions():
    client, seen = Fake().client(), []
    holder = client.acquire("k", lease=250)
    call = Acquire(Keys("k"), now(), lease=250, wait=60, min_work=0, dismissible=False)

    def on_queued(position):
        seen.append(position.ahead)
        for ahead in (3, 2, 1) if len(seen) == 1 else (9,):
            call.position = ahead, 0
            call.notify(POSITION)
        if len(seen) == 2:
            holder.release()

    run(client._acquire(Ticket, call, on_queued)).release()
    assert seen == [0, 1]
