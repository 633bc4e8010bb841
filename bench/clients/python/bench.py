"""The Python client and redis-py's lock. `../run.py` describes the arguments and the output."""

import asyncio
import gc
import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import redis

from ticketing_client import AsyncClient, Client

KEY = "bench"
LEASE_S = 30
WAIT_S = 60


def ticketing_lock(address):
    client = Client(address)
    return lambda: client.acquire(KEY, lease=LEASE_S, wait=WAIT_S)


def redis_lock(address):
    client = redis.Redis.from_url(f"redis://{address}")
    retry = {"sleep": int(os.environ["RETRY_MS"]) / 1000} if "RETRY_MS" in os.environ else {}

    def acquire():
        lock = client.lock(KEY, timeout=LEASE_S, blocking_timeout=WAIT_S, **retry)
        if not lock.acquire():
            raise TimeoutError
        return lock

    return acquire


def contend(acquire, workers, warmup_s, seconds):
    start = time.monotonic() + warmup_s
    end = start + seconds

    def work(_):
        pairs = max_wait_s = 0
        while (called := time.monotonic()) < end:
            lock = acquire()
            if (granted := time.monotonic()) >= start:
                max_wait_s = max(max_wait_s, granted - called)
            if lock.release() is False:
                raise RuntimeError("the lock was lost")
            pairs += start <= time.monotonic() < end
        return pairs, max_wait_s

    with ThreadPoolExecutor(workers) as pool:
        pairs, waits = zip(*pool.map(work, range(workers)), strict=True)
    return {"pairs": sum(pairs), "max_wait_ms": max(waits) * 1000}


def status(field):
    return int(Path("/proc/self/status").read_text().split(f"{field}:")[1].split()[0])


async def pending(address, count):
    queued = asyncio.Queue()
    options = {"lease": LEASE_S, "wait": WAIT_S, "on_queued": queued.put_nowait}
    async with AsyncClient(address) as client, client.acquire(KEY, lease=LEASE_S):
        gc.collect()
        rss_kib, threads = status("VmRSS"), status("Threads")
        tasks = [asyncio.create_task(client.acquire(KEY, **options)) for _ in range(count)]
        for _ in tasks:
            await queued.get()
        result = {
            "extra_bytes": (status("VmRSS") - rss_kib) * 1024,
            "extra_threads": status("Threads") - threads,
        }
        for task in tasks:
            task.cancel()
    return result


mode, address, *numbers = sys.argv[1:]
if mode == "pending":
    print(json.dumps(asyncio.run(pending(address, int(numbers[0])))))
else:
    lock = {"ticketing": ticketing_lock, "redis": redis_lock}[mode](address)
    print(json.dumps(contend(lock, *map(int, numbers))))
