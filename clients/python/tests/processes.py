"""Scenarios that need their own interpreter, to run finalizers and exit handlers."""

import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

from ticketing_client import Client, Config

client = Client(Config.from_file(os.environ["TEST_CLIENT_CONFIG"]))
assert threading.active_count() == 1, "an unused client has no thread"


def fork_with_held_lock(key):
    descriptors = len(os.listdir("/dev/fd"))
    with client, client.acquire(key, lease=250) as ticket:
        while threading.active_count() > 2:
            os.sched_yield()  # The standby connection is still being set up.
        dropped = client.acquire(key + "/dropped", lease=250)
        if os.fork() == 0:
            signal.alarm(60)
            assert len(os.listdir("/dev/fd")) == descriptors
            assert ticket.time_left() == 0
            del dropped
            assert client.acquire(key + "/child", lease=250).release()
            sys.exit()
        assert os.wait()[1] == 0
        assert ticket.release(), "the child released its parent's lock"
        assert dropped.release(), "the child's garbage collector released its parent's lock"


def fork_under_load(key):
    def contend():
        while not done.is_set():
            assert client.acquire(key, lease=250, wait=20).release()

    done = threading.Event()
    client.acquire(key, lease=250).release()
    with ThreadPoolExecutor() as pool:
        workers = [pool.submit(contend) for _ in range(3)]
        for _ in range(10):
            if os.fork() == 0:
                signal.alarm(60)
                os._exit(0 if client.acquire(key, lease=250, wait=20).release() else 1)
        statuses = [os.wait()[1] for _ in range(10)]
        done.set()
    assert not any(statuses)
    for worker in workers:
        worker.result()


def exit_without_close(key):
    client.acquire(key, lease=250)


globals()[sys.argv[1]](sys.argv[2])
