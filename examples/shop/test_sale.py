"""Tests the shop over HTTP. `BUYERS=5000` runs the sale at full size."""

import asyncio
import copy
import os
import signal
import time
import unittest
from contextlib import ExitStack
from unittest.mock import patch

from app import GATE
from crowd import Buyer, Crowd
from launch import SEATS, Shop, post, reaches
from services import free_ports, poll

from ticketing_client import Client, Config

BINARY = os.environ["TEST_SERVER_BINARY"]
BUYERS = int(os.environ.get("BUYERS", 400))


class PortsTest(unittest.TestCase):
    def test_a_port_is_not_offered_again_before_its_server_starts(self):
        taken = free_ports(3)
        with patch("random.randrange", side_effect=range(taken[0] - 1, 2**16)):
            self.assertGreater(free_ports(2)[0], taken[-1])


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
        self.assertEqual(states - {"sold_out"}, {"paid", "cart", "closed"})

    def test_payment_holds_no_lock_and_is_refunded_if_too_late(self):
        self.shop.restock(["A-01"], 0)
        late = self.buyer(seat="A-01")
        payment = self.shop.threads.submit(post, late, "/pay")
        os.kill(worker := self.paying_worker(), signal.SIGSTOP)
        # These are exclusive and do not wait, so they fail if any lock or permit is held.
        self.locks.acquire([GATE.key, "seat/A-01"], lease=5).release()
        self.assertEqual(post(copy.copy(late), "/cancel")["state"], "paying")
        self.shop.expire(late.id, 0)
        rival = self.buyer(seat="A-01")
        os.kill(worker, signal.SIGCONT)
        self.assertEqual(payment.result()["state"], "expired")
        self.assertEqual(post(late, "/pay")["state"], "expired")
        # The first request might have died before its refund.
        self.assertEqual(self.log().count(f"refund of any charge of order {late.id}"), 2)
        self.assertEqual(self.log().count("requested the charge"), 1)
        self.assertEqual(post(rival, "/pay")["seats"], ["A-01"])

    def test_room_closes_only_when_no_cart_can_come_back(self):
        self.shop.restock([], 3)
        leaver = self.buyer()
        for form in ({}, {"standing": -1}, {"standing": 5}, {"seat": "Z-99"}):
            self.assertIn("Choose 1 to 4", post(leaver, "/cart", **form)["error"])
        self.assertIn("not available", post(leaver, "/cart", standing=4)["error"])
        post(leaver, "/cart", standing=3)
        inside = self.buyer("all_in_carts")
        self.shop.room("pause")
        outside = self.buyer("paused")
        self.assertEqual(post(leaver, "/cancel")["available"], 3)
        self.assertEqual(post(outside, "/cart", standing=3)["state"], "paused")
        self.assertEqual(post(leaver, "/cart", standing=3)["state"], "cart")
        self.assertEqual(post(leaver, "/pay")["state"], "paid")
        self.assertIn("has been sold", reaches(outside, "closed")["message"])
        self.assertEqual(post(inside, "/visit")["state"], "sold_out")

    def test_visitor_buys_only_once(self):
        buyer, friend = self.buyer(), Buyer(self.shop.port)
        friend.cookies = {name: it for name, it in buyer.cookies.items() if name != "session"}
        forms = [{"standing": 2}, {"standing": 2}, {"seat": SEATS[:2]}, {"seat": SEATS[2:4]}]
        list(self.shop.threads.map(lambda it: post(copy.copy(buyer), "/cart", **it), forms))
        list(self.shop.threads.map(lambda it: post(it, "/pay"), [buyer, copy.copy(buyer)]))
        post(buyer, "/cancel")
        for form in ({"standing": 1}, {"seat": SEATS[9]}):
            self.assertIn("already have an order", post(friend, "/cart", **form)["error"])
        self.assertEqual(self.shop.sql("SELECT available FROM stock").fetchone(), (498,))
        self.assertNotIn("refund", self.log())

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

    def test_last_payment_needs_no_gateway_and_the_room_closes_later(self):
        self.shop.restock([], 1)
        payer = self.buyer(standing=1)
        self.shop.gateway.kill()
        self.shop.gateway.wait()
        self.assertEqual(post(payer, "/pay")["state"], "paid")
        self.assertIn("cannot close the waiting room", self.log())
        self.shop.start_room_gateway()
        self.buyer("sold_out")
        poll(lambda: post(Buyer(self.shop.port), "/visit")["state"] == "closed" or None)

    def test_cluster_outage_stops_the_queue_and_reservations_only(self):
        payer, inside = self.buyer(standing=1), self.buyer()
        for node in self.shop.nodes:
            node.kill()
        self.assertEqual(asyncio.run(inside.send("POST", "/cart", standing=1))[0], 503)
        self.assertEqual(post(inside, "/visit")["state"], "choosing")
        self.buyer("unavailable")
        self.assertEqual(post(payer, "/pay")["state"], "paid")


if __name__ == "__main__":
    unittest.main()
