"""Uses a client under gevent or eventlet: `green.py LIBRARY WHEN_TO_PATCH KEY`."""

import importlib
import os
import sys
import time

library, when, key = sys.argv[1:]
green = importlib.import_module(library)
block_hub = time.sleep


def patch_if(moment):
    if moment == when and library == "gevent":
        importlib.import_module("gevent.monkey").patch_all()
    elif moment == when:
        green.monkey_patch()


def join(task):
    return task.get() if library == "gevent" else task.wait()


def exclude_each_other(client):
    def work():
        with client.acquire(key, lease=250, wait=60) as ticket:
            tokens.append(ticket.token)
            green.sleep(0.001)
            tokens.append(ticket.token)

    tokens = []
    for task in [green.spawn(work) for _ in range(50)]:
        join(task)
    assert tokens == sorted(tokens) and len(set(tokens)) == 50


def timeout_cancels(client):
    with client.acquire(key, lease=250), green.Timeout(0.05, False):
        client.acquire(key, lease=250, wait=250)
    assert client.acquire(key, lease=250, wait=60).release()


def io_continues_while_the_hub_is_blocked(client):
    hold = client.acquire(key, lease=250)._hold
    hold.release_in_background()
    while not hold.call.has_ended():
        block_hub(0.001)


patch_if("before_import")
from ticketing_client import Client, Config, LockEnded  # noqa: E402
from ticketing_client.testing import Fake  # noqa: E402

events = []
real = Client(Config.from_file(os.environ["TEST_CLIENT_CONFIG"], on_event=events.append))
patch_if("after_import")
real.ready(60)
patch_if("after_use")
for client in (real, Fake().client(on_event=events.append)):
    with client:
        for check in (exclude_each_other, timeout_cancels, io_continues_while_the_hub_is_blocked):
            join(green.spawn(check, client))
while sum(isinstance(event, LockEnded) for event in events) < 2 * 53:
    green.sleep(0.01)
