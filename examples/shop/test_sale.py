"""Sells out under HTTP load while a worker is paused past its lease and the leader is killed."""

import json
import os
import signal
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from urllib.error import HTTPError
from urllib.parse import urlencode

import psycopg
from launch import SEATS, STANDING, Shop
from services import TIMEOUT_S, http, poll

from ticketing_client import Client, Config, TicketingError

BUYERS = 12


class SaleTest(unittest.TestCase):
    def setUp(self):
        cleanup = ExitStack()
        self.addCleanup(cleanup.close)
        self.pool = cleanup.enter_context(ThreadPoolExecutor(BUYERS + 1))
        self.shop = Shop(cleanup, os.environ["TEST_SERVER_BINARY"], port=0)
        self.database = cleanup.enter_context(
            psycopg.connect(self.shop.database_url, autocommit=True)
        )
        self.confirmed = []
        self.totals = {}

    def test_sale(self):
        for seats in ([], ["Z-99"], ["A-01", "A-01"], SEATS[:16]):
            self.assertEqual(self.order("ada", seats), 400)

        *hall, spare, contested = SEATS
        load = [self.pool.submit(self.buy_everything, buyer, hall) for buyer in range(BUYERS)]
        with self.paused_order("paused", [spare, contested]) as paused:
            # This order is granted its lock only after the paused worker's lease has expired.
            self.assertEqual(self.order("rival", [contested]), 201)
        self.assertEqual(paused.result(), 409)
        log = (self.shop.dir / "shop.log").read_text()
        self.assertIn("retrying for paused: the fence rejected", log)

        # Hold the spare seat, so that a buyer is certain to be waiting when the leader dies.
        key = f"seat/{spare}"
        locks = Client(Config.from_file(self.shop.config))
        with locks, locks.acquire(key, lease=30, wait=30):
            last = self.pool.submit(self.order, "last", [spare])
            poll(lambda: waiters(locks, key) or None)
            self.shop.nodes[poll(self.shop.leader)].kill()
            sold_at_kill = len(self.confirmed)
        self.assertEqual(last.result(), 201)

        statuses = [status for buyer in load for status in buyer.result()]
        self.assertEqual(set(statuses), {201, 409})
        # The buyers' confirmations must match the database, with every seat sold exactly once.
        self.assertCountEqual(
            self.confirmed, self.database.execute("SELECT seat, buyer FROM seats")
        )
        print(f"{len(statuses)} orders; leader killed with {sold_at_kill} of {len(SEATS)} sold")

    def test_price_change_and_standing_tickets(self):
        # The change gets the event once the paused order's lease has expired.
        with self.paused_order("paused", SEATS[:1]) as paused:
            http.open(f"{self.shop.url}/price", b"price=55", 2 * TIMEOUT_S).close()
        self.assertEqual(paused.result(), 201)
        self.assertEqual(self.totals.pop("paused"), 55)

        statuses = self.pool.map(lambda n: self.order(f"fan-{n}", [], standing=""), range(60))
        self.assertCountEqual(statuses, [201] * STANDING + [409] * (60 - STANDING))
        (buyers,) = self.database.execute("SELECT buyers FROM standing").fetchone()
        self.assertCountEqual(self.totals, buyers)

    def order(self, buyer, seats, **fields):
        form = urlencode({"buyer": buyer, "seat": seats, **fields}, doseq=True).encode()
        try:
            with http.open(f"{self.shop.url}/orders", form, 2 * TIMEOUT_S) as response:
                self.confirmed.extend([(seat, buyer) for seat in seats])
                self.totals[buyer] = json.load(response)["total"]
                return response.status
        except HTTPError as error:
            with error:
                return error.code

    def buy_everything(self, number, hall):
        """Compete for every seat in turn. Half of the buyers want two adjacent seats."""
        size = 1 + number % 2
        return [self.order(f"buyer-{number}", hall[i : i + size]) for i in range(len(hall))]

    @contextmanager
    def paused_order(self, buyer, seats):
        """Pause the order's worker between its read and its write."""
        blocked = (
            "SELECT application_name FROM pg_stat_activity WHERE %s = ANY(pg_blocking_pids(pid))"
        )
        with psycopg.connect(self.shop.database_url) as blocker:
            blocker.execute("SELECT FROM seats WHERE seat = %s FOR UPDATE", seats[-1:])
            order = self.pool.submit(self.order, buyer, seats)
            (worker,) = poll(
                lambda: self.database.execute(blocked, [blocker.info.backend_pid]).fetchone()
            )
            pid = int(worker.split()[1])
            os.kill(pid, signal.SIGSTOP)
        try:
            yield order
        finally:
            os.kill(pid, signal.SIGCONT)


def waiters(locks, key):
    """Count the waiters of a held key by joining its queue briefly."""
    ahead = []
    with suppress(TicketingError):
        locks.acquire(key, lease=1, wait=0.05, on_queued=lambda it: ahead.append(it.ahead))
    return sum(ahead)


if __name__ == "__main__":
    unittest.main()
