"""Tests the shop over HTTP. `BUYERS=5000` runs the sale at full size."""

import asyncio
import copy
import os
import signal
import time
import unittest
from contextlib import ExitStack

from app import GATE
from crowd import Buyer, Crowd
from launch import SEATS, Shop
from room import KEY, PERMITS
from services import poll

from ticketing_client import Client, Config

BINARY = os.environ["TEST_SERVER_BINARY"]
BUYERS = int(os.environ.get("BUYERS", 400))


def post(buyer, path, **form):
    return asyncio.run(buyer.send("POST", path, **form))[1]


def reaches(buyer, state):
    return poll(lambda: it if (it := post(buyer, "/visit")).get("state") == state else None)


class ShopTest(unittest.TestCase):
    def setUp(self):
        self.cleanup = ExitStack()
        self.addCleanup(self.cleanup.close)
        self.shop = Shop(self.cleanup, BINARY)
        self.locks = self.cleanup.enter_context(Client(Config.from_file(self.shop.config)))

    def buyer(self, state="choosing", **cart):
        buyer = Buyer(self.shop.port)
        buyer.id = reaches(buyer, state).get("id")
        if cart:
            self.assertEqual(post(buyer, "/cart", **cart)["state"], "cart")
        return buyer

    def paying_worker(self) -> int:
        """Wait for a worker whose last statement started a payment, and return its pid."""
        query = "SELECT application_name FROM pg_stat_activity WHERE state = 'idle' AND query ~ %s"
        return int(poll(lambda: self.shop.sql(query, ["SET state = 'paying'"]).fetchone())[0])

    def log(self):
        return (self.shop.dir / "shop.log").read_text()

    def test_sale_with_a_killed_leader_and_worker(self):
        tickets = BUYERS // 10
        self.shop.restock(SEATS[: tickets // 5], tickets - len(SEATS[: tickets // 5]))
        crowd = Crowd(self.shop.port, BUYERS, seed=1)
        sale = self.shop.threads.submit(asyncio.run, crowd.run(self.shop.expire))
        while not sale.done() and sum(buyer.tickets for buyer in crowd.buyers) < tickets // 5:
            time.sleep(0.1)
        self.shop.nodes[poll(self.shop.leader)].kill()
        os.kill(self.paying_worker(), signal.SIGKILL)
        sale.result()

        orders = [buyer.order for buyer in crowd.buyers if buyer.tickets]
        paid = self.shop.sql("SELECT id FROM orders WHERE state = 'paid'")
        self.assertCountEqual([(order["id"],) for order in orders], paid)
        self.assertCountEqual([it for o in orders for it in o["seats"]], SEATS[: tickets // 5])
        self.assertEqual(sum(buyer.tickets for buyer in crowd.buyers), tickets)
        states = {buyer.order["state"] for buyer in crowd.buyers}
        self.assertEqual(states, {"paid", "cart", "sold_out"})
        errors = sum(buyer.errors for buyer in crowd.buyers)
        print(f"{crowd.fair_share():.1%} to the earliest buyers, {errors} failed requests")

    def test_payment_holds_no_lock_and_is_refunded_if_too_late(self):
        self.shop.restock(["A-01"], 0)
        late = self.buyer(seat="A-01")
        payment = self.shop.threads.submit(post, late, "/pay")
        os.kill(worker := self.paying_worker(), signal.SIGSTOP)
        # These are exclusive and do not wait, so they fail if any lock or permit is held.
        self.locks.acquire([KEY, GATE.key, "seat/A-01"], lease=5).release()
        self.assertEqual(post(copy.copy(late), "/leave")["state"], "paying")
        self.shop.expire(late.id, 0)
        rival = self.buyer(seat="A-01")
        os.kill(worker, signal.SIGCONT)
        self.assertEqual(payment.result()["state"], "expired")
        self.assertEqual(post(late, "/pay")["state"], "expired")
        # The first request might have died before its refund.
        self.assertEqual(self.log().count(f"refund of any charge of order {late.id}"), 2)
        self.assertEqual(self.log().count("requested the charge"), 1)
        self.assertEqual(post(rival, "/pay")["seats"], ["A-01"])

    def test_returned_tickets_go_to_the_earliest_buyer(self):
        self.shop.restock([], 3)
        leaver = self.buyer()
        for form in ({}, {"standing": -1}, {"standing": 5}, {"seat": "Z-99"}):
            self.assertIn("Choose 1 to 4", post(leaver, "/cart", **form)["error"])
        self.assertIn("not available", post(leaver, "/cart", standing=4)["error"])
        post(leaver, "/cart", standing=3)
        first, second = self.buyer("waiting"), self.buyer("waiting")
        self.assertTrue(post(first, "/visit")["all_in_carts"])
        post(leaver, "/leave")
        self.assertEqual(post(second, "/cart", standing=3)["state"], "waiting")
        reaches(first, "choosing")
        post(first, "/cart", standing=3)
        self.assertEqual(post(first, "/pay")["state"], "paid")
        self.assertEqual(post(second, "/visit")["state"], "sold_out")

    def test_place_buys_only_once(self):
        with self.locks.acquire(KEY, lease=60):
            buyer = self.buyer("waiting")
            old_cookie = copy.copy(buyer)
        reaches(buyer, "choosing")
        forms = [{"standing": 2}, {"standing": 2}, {"seat": SEATS[:2]}, {"seat": SEATS[2:4]}]
        list(self.shop.threads.map(lambda it: post(copy.copy(buyer), "/cart", **it), forms))
        list(self.shop.threads.map(lambda it: post(it, "/pay"), [buyer, copy.copy(buyer)]))
        post(buyer, "/leave")
        self.assertEqual(post(old_cookie, "/cart", standing=1)["state"], "paid")
        self.assertEqual(self.shop.sql("SELECT available FROM stock").fetchone(), (498,))
        self.assertNotIn("refund", self.log())
        self.locks.acquire(KEY, lease=5).release()

    def test_fence_rejects_a_paused_worker(self):
        paused, rival = self.buyer(), self.buyer()
        worker, response = self.shop.interrupt(paused, signal.SIGSTOP, seat=SEATS[:2])
        # This lock is granted only after the paused worker's lease has expired.
        self.assertEqual(asyncio.run(rival.insist("/cart", seat=SEATS[1]))["state"], "cart")
        os.kill(worker, signal.SIGCONT)
        self.assertEqual(response.result()[0], 409)
        self.assertTrue(post(paused, "/visit")["hall"][SEATS[0]])

    def test_retry_after_a_killed_worker_reserves_once(self):
        for form in ({"standing": 1}, {"seat": "A-01"}):
            buyer = self.buyer()
            self.assertEqual(self.shop.interrupt(buyer, signal.SIGKILL, **form)[1].result()[0], 504)
            self.assertEqual(asyncio.run(buyer.insist("/cart", **form))["state"], "cart")
        self.assertEqual(self.shop.sql("SELECT available FROM stock").fetchone(), (498,))
        self.locks.acquire(KEY, lease=5).release()

    def test_outage_pauses_the_queue_but_not_payments(self):
        payer = self.buyer(standing=1)
        inside = [self.buyer() for _ in range(PERMITS)]
        first, second = self.buyer("waiting"), self.buyer("waiting")
        self.shop.gateway.kill()
        self.shop.gateway.wait()
        self.assertTrue(post(second, "/visit")["is_paused"])
        self.shop.start_gateway(BINARY, self.shop.gateway_port)
        for buyer in (second, first):
            poll(lambda buyer=buyer: "is_paused" not in post(buyer, "/visit") or None)
        self.assertEqual(post(second, "/visit")["ahead"], 1)

        for node in self.shop.nodes:
            node.kill()
        self.assertEqual(asyncio.run(inside[0].send("POST", "/cart", standing=1))[0], 503)
        self.assertEqual(post(first, "/visit")["state"], "waiting")
        self.assertEqual(post(payer, "/pay")["state"], "paid")


if __name__ == "__main__":
    unittest.main()
