"""Sends buyers to one event, and measures what happens to them."""

import asyncio
import itertools
import math
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from statistics import median, quantiles

import aiohttp
from buyer import REFUSED, TIMEOUT_S, Buyer, browser
from services import poll
from stack import WEB_WORKERS, Proxy

TICKETS = 100
ARRIVAL_PERIOD_S = 10
REHEARSAL_ORDERS = 60
PROBE_INTERVAL_S = 2
WATCH_INTERVAL_S = 0.5


@dataclass
class Result:
    sold: int
    abandoned: int
    last_order_s: float
    # Of the tickets that were sold.
    earliest_percent: float
    sold_to_first_arrivals: int
    buyers_with_error: int
    buyers_refused: int
    gave_up: int
    order_p50_s: float
    latency_p50_s: float
    latency_p99_s: float
    other_event_p50_s: float
    errors: dict[str, int]


async def rehearse(proxy: Proxy) -> float:
    """Return the orders per minute that pretix takes from buyers who keep every worker busy."""
    numbers, began = iter(range(REHEARSAL_ORDERS)), time.monotonic()

    async def buy():
        for number in numbers:
            await Buyer(number, seed=0, think_s=(0, 0)).visit(proxy.pretix.url + proxy.event)

    await asyncio.gather(*(buy() for _ in range(2 * WEB_WORKERS)))
    orders = len(proxy.pretix.orders(proxy.event))
    assert orders == REHEARSAL_ORDERS, f"only {orders} buyers of the rehearsal placed an order"
    return 60 * orders / (time.monotonic() - began)


async def sell(proxy: Proxy, crowd: int, seed: int) -> Result:
    """Run until the last order, or until every buyer has left. A seed determines the buyers."""
    buyers = [Buyer(number, seed) for number in range(crowd)]
    probes, began_at = [], time.time()
    async with asyncio.TaskGroup() as group:
        parts = (arrive(proxy, buyers), watch_orders(proxy, buyers), probe(proxy, probes))
        tasks = [group.create_task(it) for it in parts]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
    other_event_s = await asyncio.gather(*probes)

    orders = proxy.pretix.orders(proxy.event)
    winners = {email for email, _ in orders}
    assert len(orders) <= TICKETS, "pretix oversold"
    last_cart_at = max((it.cart_at for it in buyers if it.cart_at), default=time.time())
    left = {it.email for it in buyers if it.gave_up_at and it.gave_up_at < last_cart_at} - winners
    earliest = [it.email for it in buyers if it.email not in left][: len(orders)]
    abandoned = proxy.pretix.tickets_in_carts(proxy.event)
    interrupted = sum(
        bool(it.gave_up_at) + len(it.errors) for it in buyers if it.has_asked_for_cart
    )
    assert abandoned <= interrupted, "a buyer lost a cart without giving up or seeing an error"

    samples_s = [s for it in buyers for s in it.latencies_s]
    latencies_s = quantiles(samples_s, n=100, method="inclusive")
    arrived_at = {it.email: it.arrived_at for it in buyers}
    return Result(
        sold=len(orders),
        abandoned=abandoned,
        last_order_s=orders[-1][1] - began_at if orders else math.inf,
        earliest_percent=100 * len(winners.intersection(earliest)) / max(1, len(orders)),
        sold_to_first_arrivals=sum(it.email in winners for it in buyers[:TICKETS]),
        buyers_with_error=sum(bool(set(it.errors) - {REFUSED}) for it in buyers),
        buyers_refused=sum(REFUSED in it.errors for it in buyers),
        gave_up=sum(bool(it.gave_up_at) for it in buyers),
        order_p50_s=median([at - arrived_at[email] for email, at in orders] or [math.inf]),
        latency_p50_s=latencies_s[49],
        latency_p99_s=latencies_s[98],
        other_event_p50_s=median(other_event_s),
        errors=dict(Counter(itertools.chain(*(it.errors for it in buyers)))),
    )


async def arrive(proxy: Proxy, buyers: list[Buyer]):
    began = time.monotonic()
    async with asyncio.TaskGroup() as visits:
        for number, buyer in enumerate(buyers):
            await asyncio.sleep(began + ARRIVAL_PERIOD_S * number / len(buyers) - time.monotonic())
            visits.create_task(buyer.visit(proxy.pretix.url + proxy.event))


async def watch_orders(proxy: Proxy, buyers: list[Buyer]):
    """Return once every ticket is sold or abandoned. With a room, kill its leader on the way."""
    by_email = {it.email: it for it in buyers}

    async def wait_until_sold(tickets: int):
        gone = 0
        while gone < tickets:
            await asyncio.sleep(WATCH_INTERVAL_S)
            orders = await asyncio.to_thread(proxy.pretix.orders, proxy.event)
            for email, _ in orders:
                by_email[email].has_order = True
            gone = len(orders)
            if all(it.has_left for it in buyers if it.has_asked_for_cart):
                gone += await asyncio.to_thread(proxy.pretix.tickets_in_carts, proxy.event)

    if proxy.has_room:
        await wait_until_sold(TICKETS // 4)
        proxy.nodes[await asyncio.to_thread(poll, proxy.leader)].kill()
    await wait_until_sold(TICKETS)


async def probe(proxy: Proxy, probes: list[asyncio.Task]):
    """Time another event's page at a fixed rate. A failure counts as the timeout."""

    async def load() -> float:
        url, began = proxy.pretix.url + proxy.pretix.other_event, time.monotonic()
        with suppress(aiohttp.ClientError, TimeoutError):
            async with browser() as session, session.get(url, raise_for_status=True) as response:
                await response.read()
            return time.monotonic() - began
        return TIMEOUT_S

    while True:
        probes.append(asyncio.create_task(load()))
        await asyncio.sleep(PROBE_INTERVAL_S)
