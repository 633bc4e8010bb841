"""Bounds that the conformance suite does not reach."""

import struct

import pytest

from ticketing_client import Config, Reason
from ticketing_client import _limits as limits
from ticketing_client._calls import Acquire, Release
from ticketing_client._core import Core
from ticketing_client._wire import Keys, frame

KEYS = Keys("key")


@pytest.fixture
def core():
    return Core(Config("localhost:1"), b"")


def acquire(core):
    call = Acquire(KEYS, now=0, lease=1, wait=60, min_work=0)
    core.acquire(call)
    return call


def test_pending_acquires_are_bounded(core):
    calls = [acquire(core) for _ in range(limits.ACQUIRES_MAX)]
    assert not calls[-1].error
    assert acquire(core).error.reason is Reason.CLIENT_FULL
    core.abandon(calls[0])
    assert not acquire(core).error


def test_pending_releases_are_bounded(core):
    calls = [Release(KEYS, 1) for _ in range(limits.RELEASES_MAX + 1)]
    for call in calls:
        core.release(call)
    assert [call for call in calls if call.error] == calls[-1:]


def test_a_full_link_still_takes_releases(core):
    link = core.router.links[0]
    core.connected(link)
    core.received(link, frame(b"h", struct.pack(">BQB", 1, 1, 255)))
    link.requests = dict.fromkeys(range(-limits.IN_FLIGHT_MAX, 0))
    waiting, release = acquire(core), Release(KEYS, 1)
    core.release(release)
    core.transmit()
    assert (waiting.attempt, release.attempt) == (0, 1)
