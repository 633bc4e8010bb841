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
from buyer import REFUSED, TIMEOUT_S, Buyer, ScriptSession, browser
from services import poll
from stack import WEB_WORKERS, Proxy

ARRIVAL_PERIOD_S = 10
SCRIPT_SESSIONS = 100
# In the order in which the buyers get their carts.
ABANDONED_CARTS = range(5, 51, 5)
SALE_MAX_S = 720
STALL_MAX_S = 300
REHEARSAL_ORDERS = 60
PROBE_INTERVAL_S = 2
WATCH_INTERVAL_S = 0.5


@dataclass(frozen=True)
class Sale:
    title: str
    buyers: int
    tickets: int
    cart_minutes: int
    # The admitted rate, as a multiple of pretix's capacity.
    rate_factor: int
    setups: tuple[str, ...]


@dataclass
class Result:
    """Only `sold`, `sold_out_s` and `sold_to_script` count the script. Infinity means no value."""

    sold: int
    sold_out_s: float
    sold_to_script: int
    earliest_percent: float
    sold_out_of_turn: int
    buyers_with_error: int
    buyers_refused: int
    gave_up: int
    lost_cart: int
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


async def sell(proxy: Proxy, sale: Sale, seed: int) -> Result:
    """Run until the sale sells out, stalls or runs out of time. A seed determines the buyers."""
    buyers = [Buyer(number, seed) for number in range(sale.buyers)]
    script = [ScriptSession(number, seed) for number in range(SCRIPT_SESSIONS)]
    carts = itertools.count(1)
    for buyer in buyers:
        buyer.abandons_cart = lambda: next(carts) in ABANDONED_CARTS
    probes, began_at = [], time.time()
    async with asyncio.TaskGroup() as group:
        crowd = (arrive(proxy, script, 0), arrive(proxy, buyers, ARRIVAL_PERIOD_S))
        tasks = [group.create_task(it) for it in (*crowd, probe(proxy, probes))]
        await watch_orders(proxy, sale.tickets, buyers + script)
        for task in tasks:
            task.cancel()
    orders = proxy.pretix.orders(proxy.event)
    assert len(orders) <= sale.tickets, "pretix oversold"
    other_event_s = await asyncio.gather(*probes)

    ordered_at = dict(orders)
    winners = {it for it in buyers if it.email in ordered_at}
    last_cart_at = max((it.cart_at or 0 for it in winners), default=0)
    left = {
        it for it in buyers if it.has_abandoned_cart or (it.gave_up_at or math.inf) < last_cart_at
    } - winners
    earliest = winners.intersection([it for it in buyers if it not in left][: len(winners)])
    samples_s = [s for it in buyers for s in it.latencies_s]
    latencies_s = [math.inf] * 99
    if len(samples_s) > 1:
        latencies_s = quantiles(samples_s, n=100, method="inclusive")
    return Result(
        sold=len(orders),
        sold_out_s=orders[-1][1] - began_at if len(orders) == sale.tickets else math.inf,
        sold_to_script=sum(it.email in ordered_at for it in script),
        # Rounded down, so that 100 means all.
        earliest_percent=100 * len(earliest) // len(winners) if winners else math.inf,
        sold_out_of_turn=len(winners - earliest),
        buyers_with_error=sum(bool(set(it.errors) - {REFUSED}) for it in buyers),
        buyers_refused=sum(REFUSED in it.errors for it in buyers),
        gave_up=sum(bool(it.gave_up_at) for it in buyers),
        lost_cart=sum(it.has_lost_cart for it in buyers),
        order_p50_s=median([ordered_at[it.email] - it.arrived_at for it in winners] or [math.inf]),
        latency_p50_s=latencies_s[49],
        latency_p99_s=latencies_s[98],
        other_event_p50_s=median(other_event_s),
        errors=dict(Counter(itertools.chain(*(it.errors for it in buyers)))),
    )


async def arrive(proxy: Proxy, buyers: list[Buyer], period_s: float):
    began = time.monotonic()
    async with asyncio.TaskGroup() as visits:
        for number, buyer in enumerate(buyers):
            await asyncio.sleep(began + period_s * number / len(buyers) - time.monotonic())
            visits.create_task(buyer.visit(proxy.pretix.url + proxy.event))


async def watch_orders(proxy: Proxy, tickets: int, buyers: list[Buyer]):
    """Return when the sale ends. With a room, kill its leader on the way."""
    by_email = {it.email: it for it in buyers}
    began_at, orders, kills_leader = time.time(), [], proxy.has_room
    while len(orders) < tickets:
        last_order_at = orders[-1][1] if orders else began_at
        if time.time() > min(began_at + SALE_MAX_S, last_order_at + STALL_MAX_S):
            return
        await asyncio.sleep(WATCH_INTERVAL_S)
        orders = await asyncio.to_thread(proxy.pretix.orders, proxy.event)
        for email, _ in orders:
            by_email[email].has_order = True
        if kills_leader and len(orders) >= tickets // 4:
            kills_leader = False
            proxy.nodes[await asyncio.to_thread(poll, proxy.leader)].kill()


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
