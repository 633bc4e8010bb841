"""Scenarios that need their own interpreter, to run finalizers and exit handlers."""

import os
import resource
import signal
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from ticketing_client import Client, Config, InvalidArgumentError, UnavailableError

client = Client(Config.from_file(os.environ["TEST_CLIENT_CONFIG"]))
assert len(sys._current_frames()) == 1, "an unused client has no thread"


def fork_with_held_lock(key):
    descriptors = len(os.listdir("/dev/fd"))
    with client, client.acquire(key, lease=250) as ticket:
        while client._backend._dialing:
            os.sched_yield()  # The standby connection is still being set up.
        if os.fork() == 0:
            signal.alarm(60)
            assert len(os.listdir("/dev/fd")) == descriptors
            assert ticket.time_left() == 0
            assert client.acquire(key + "/child", lease=250).release()
            sys.exit()
        assert os.wait()[1] == 0
        assert ticket.release(), "the child released its parent's lock"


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


def thread_limit(key):
    def lift_limit(*_):
        resource.setrlimit(resource.RLIMIT_NPROC, normal)

    if os.geteuid() == 0:
        os.setuid(65534)  # The limit does not apply to root.
    normal = resource.getrlimit(resource.RLIMIT_NPROC)
    signal.signal(signal.SIGALRM, lift_limit)
    # The limit first prevents the I/O thread, and then the reconnects.
    for is_connected in (False, True):
        resource.setrlimit(resource.RLIMIT_NPROC, (1, normal[1]))
        while is_connected and (client._backend._dialing or client._backend._streams):
            for stream in list(client._backend._streams.values()):
                with suppress(OSError):
                    stream.sock.shutdown(socket.SHUT_RDWR)
            time.sleep(0.01)
        problem = ""
        while "can't start new thread" not in problem:
            try:
                client.acquire(key, lease=250, wait=0.1)
                sys.exit("acquired without a connection")
            except UnavailableError as error:
                problem = str(error)
        signal.setitimer(signal.ITIMER_REAL, 0.3)
        assert client.acquire(key, lease=250, wait=60).release()


def exit_without_close(key):
    """An invalid dismissal releases in the background, and the exit must wait for that."""
    with suppress(InvalidArgumentError):
        client.acquire(key, lease=250).release_and_dismiss("")


globals()[sys.argv[1]](sys.argv[2])
