import asyncio
import random
import threading
import time

import pytest

from ticketing_client import AsyncClient, LeaseTooShortError, NotAcquiredError


@pytest.fixture
def aclient(config):
    aclient = AsyncClient(config)
    asyncio.run(aclient.ready(60))
    yield aclient
    asyncio.run(aclient.aclose())


async def granted_but_not_taken(aclient, key, **options):
    """Start an acquire, and block the event loop until its grant has arrived."""
    task = asyncio.create_task(aclient.acquire(key, lease=250, **options))
    await asyncio.sleep(0)
    while not aclient._backend._core._unclaimed:
        time.sleep(0.001)
    return task


def test_cancel_releases_a_grant_that_was_not_taken(aclient, client, key):
    async def scenario():
        task = await granted_but_not_taken(aclient, key)
        task.cancel()
        await task

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(scenario())
    client.acquire(key, lease=250, wait=20).release()


def test_close_releases_a_grant_that_was_not_taken(aclient, key):
    async def scenario():
        task = await granted_but_not_taken(aclient, key)
        closer = threading.Thread(target=asyncio.run, args=[aclient.aclose()])
        closer.start()
        closer.join()
        await task

    with pytest.raises(NotAcquiredError, match="closed"):
        asyncio.run(scenario())


def test_blocked_loop_counts_against_the_lease(aclient, key):
    async def scenario():
        task = await granted_but_not_taken(aclient, key, min_work=249.8)
        time.sleep(0.2)
        await task

    with pytest.raises(LeaseTooShortError):
        asyncio.run(scenario())


def test_cancel_does_not_stop_a_release(aclient, client, key):
    tickets = []

    async def scenario():
        async with aclient.acquire(key, lease=250) as ticket:
            tickets.append(ticket)
            asyncio.current_task().cancel()

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(scenario())
    client.acquire(key, lease=250, wait=20).release()


def test_failing_callback_cancels_the_acquire(aclient, client, key):
    with client.acquire(key, lease=250), pytest.raises(ZeroDivisionError):
        asyncio.run(aclient.acquire(key, lease=250, wait=60, on_queued=lambda _: 1 / 0))
    client.acquire(key, lease=250, wait=20).release()


def test_random_cancellation_neither_leaks_nor_mixes_up_grants(aclient, key):
    held = []

    async def work():
        async with aclient.acquire(key, lease=250, wait=60) as ticket:
            held.append(ticket)
            await asyncio.sleep(0)
            assert held[-1] is ticket
            assert await ticket.release()

    async def scenario():
        for _ in range(30):
            tasks = [asyncio.create_task(work()) for _ in range(10)]
            for task in random.sample(tasks, 7):
                await asyncio.sleep(random.choice([0, 0.001]))
                task.cancel()
            results = await asyncio.gather(*tasks, return_exceptions=True)
            assert not [result for result in results if isinstance(result, Exception)]

    asyncio.run(scenario())
    tokens = [ticket.token for ticket in held]
    assert tokens == sorted(set(tokens))
