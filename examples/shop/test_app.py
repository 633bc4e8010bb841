"""Unit tests of the shop's locking. They need neither a lock server nor a database."""

import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import create_autospec

from app import create_app
from store import StaleTokenError, Store

from ticketing_client import DismissedError, HeldError, IndeterminateError, OverloadedError, Shared
from ticketing_client.testing import Fake


class AppTest(unittest.TestCase):
    def setUp(self):
        self.fake = Fake()
        self.rival = self.fake.client()
        self.store = create_autospec(Store, instance=True)
        self.store.seats.return_value = {"A-01": False}
        self.store.read_seats.return_value = [], 40
        self.http = create_app(self.fake.client(), self.store).test_client()

    def order(self, **form):
        return self.http.post("/orders", data={"buyer": "ada", **form}).status_code

    def test_order_shares_the_event_and_excludes_a_price_change(self):
        def check_locks(*_):
            self.rival.acquire([Shared("event"), "seat/A-02"], lease=5).release()
            for key in ("event", "seat/A-01"):
                self.assertRaises(HeldError, self.rival.acquire, key, lease=5)

        self.store.sell_seats.side_effect = check_locks
        self.assertEqual(self.order(seat="A-01"), 201)

    def test_sells_nothing_without_the_lock(self):
        for error in (OverloadedError(), IndeterminateError()):
            self.fake.fail_next(error)
            self.assertEqual(self.order(seat="A-01"), 503)
        self.store.sell_seats.assert_not_called()

    def test_rejected_write_is_retried_with_a_higher_token(self):
        self.store.sell_seats.side_effect = [StaleTokenError(), None]
        self.assertEqual(self.order(seat="A-01"), 201)
        first, second = (call.args[0].token for call in self.store.sell_seats.call_args_list)
        self.assertLess(first, second)

    def test_accepted_write_stands_although_the_lock_was_lost(self):
        self.store.sell_seats.side_effect = lambda *_: self.fake.lose("seat/A-01")
        self.assertEqual(self.order(seat="A-01"), 201)
        self.store.sell_seats.assert_called_once()

    def test_dismissed_buyer_does_not_read_the_database(self):
        self.fake.fail_next(DismissedError("quota/standing", "sold out"))
        self.assertEqual(self.order(standing=""), 409)
        self.store.read_standing.assert_not_called()

    def test_empty_quota_dismisses_the_queue(self):
        queued, waiters = threading.Event(), []
        options = {"lease": 5, "wait": 60, "dismissible": True, "on_queued": lambda _: queued.set()}

        def read_while_a_rival_waits(_):
            waiters.append(pool.submit(self.rival.acquire, "quota/standing", **options))
            queued.wait(60)
            return 0, 40

        self.store.read_standing.side_effect = read_while_a_rival_waits
        with ThreadPoolExecutor() as pool:
            self.assertEqual(self.order(standing=""), 409)
        self.assertIsInstance(waiters[0].exception(), DismissedError)


if __name__ == "__main__":
    unittest.main()
