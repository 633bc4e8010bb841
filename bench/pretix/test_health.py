"""The health check carries a sale in pretix, with a wrong rate or with abandoned carts."""

import asyncio
import os
import time
import unittest
from collections import Counter
from contextlib import ExitStack, asynccontextmanager
from statistics import mean, quantiles

from buyer import Buyer
from main import find_rate
from sale import ARRIVAL_PERIOD_S, arrive
from services import poll
from stack import Pretix, Proxy

BUYERS = 1_000
# Without the check, the shop takes several minutes to collapse.
OVERLOAD_S = 450
# On a virtual machine, consecutive rehearsals differ by up to a quarter.
REHEARSALS = 3
SALE_MAX_S = 1_200
CALLS_STOP_MAX_S = 10


class HealthCheckTest(unittest.IsolatedAsyncioTestCase):
    @classmethod
    def setUpClass(cls):
        cls.pretix = Pretix(cls.enterClassContext(ExitStack()))
        # The first rehearsal warms up the workers.
        find_rate(cls.pretix)
        cls.capacity_per_min = cls.rehearse()

    @classmethod
    def rehearse(cls) -> float:
        rates_per_min = [find_rate(cls.pretix) for _ in range(REHEARSALS)]
        print(f"rehearsals: {rates_per_min} orders/min")
        return mean(rates_per_min)

    @asynccontextmanager
    async def sale(self, event: str, rate_share: float):
        asyncio.get_running_loop().set_debug(False)
        buyers = [Buyer(it, seed=0, patience_s=(SALE_MAX_S,) * 2) for it in range(BUYERS)]
        with ExitStack() as cleanup:
            proxy = Proxy(cleanup, self.pretix, event)
            rate_per_min = round(rate_share * self.capacity_per_min)
            proxy.start_with_room(os.environ["TEST_SERVER_BINARY"], rate_per_min)
            async with asyncio.TaskGroup() as group:
                visits = group.create_task(arrive(proxy, buyers, ARRIVAL_PERIOD_S))
                yield proxy, buyers
                visits.cancel()
            pages_s = quantiles([s for it in buyers for s in it.latencies_s], n=100)
            print(f"pages: p50 {pages_s[49]:.1f} s, p99 {pages_s[98]:.1f} s")
            print(proxy.room("status"))
        self.assertEqual(Counter(error for it in buyers for error in it.errors), {})

    async def overload(self, event: str) -> int:
        async with self.sale(event, 3) as (proxy, _):
            await asyncio.sleep(OVERLOAD_S / 2)
            proxy.nodes[await asyncio.to_thread(poll, proxy.leader)].kill()
            await asyncio.sleep(OVERLOAD_S / 2)
            return len(self.pretix.orders(event))

    def test_a_rate_of_three_times_the_capacity(self):
        event = self.pretix.create_event(BUYERS)
        orders = asyncio.run(self.overload(event))
        # The machine's speed drifts, so the rehearsals surround the sale.
        possible = mean([self.capacity_per_min, self.rehearse()]) * OVERLOAD_S / 60
        print(f"{orders} of {possible:.0f} orders")
        self.assertGreaterEqual(orders, 0.8 * min(BUYERS, possible))

    async def test_tickets_from_expired_carts_go_to_the_queue(self):
        tickets, sold, called, lag_s = 40, 0, 0, 0
        event = self.pretix.create_event(tickets, cart_minutes=2)
        async with self.sale(event, 0.8) as (proxy, buyers), asyncio.timeout(SALE_MAX_S):
            for buyer in buyers:
                buyer.waits_for_carts = False
            for buyer in buyers[3::4]:
                buyer.abandons_cart = lambda: True
            began = on_sale_at = time.monotonic()
            while sold < tickets or time.monotonic() < on_sale_at + 2 * CALLS_STOP_MAX_S:
                await asyncio.sleep(0.25)
                in_carts, sold = self.pretix.tickets_in_carts(event), len(self.pretix.orders(event))
                if in_carts + sold < tickets:
                    on_sale_at = time.monotonic()
                before, called = called, (await asyncio.to_thread(proxy.room, "status"))["called"]
                if called > before:
                    lag_s = max(lag_s, time.monotonic() - on_sale_at)
        abandoned = sum(it.has_abandoned_cart for it in buyers)
        print(f"the last cart was filled after {on_sale_at - began:.0f} s; {abandoned} abandoned")
        print(f"calls stopped within {lag_s:.1f} s")
        self.assertGreater(abandoned, 0)
        self.assertLessEqual(lag_s, CALLS_STOP_MAX_S)


if __name__ == "__main__":
    unittest.main()
