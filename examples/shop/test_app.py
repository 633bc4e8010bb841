"""Tests that need neither a lock server nor a database."""

import re
import unittest
from pathlib import Path
from unittest.mock import DEFAULT, Mock

from app import GATE, create_app, reserve_seats, reserve_standing

from ticketing_client import HeldError, OverloadedError
from ticketing_client.testing import Fake

SHOP = Path(__file__).resolve().parent


class AppTest(unittest.TestCase):
    def setUp(self):
        self.fake, self.store = Fake(), Mock()

    def test_seats_are_held_under_their_locks(self):
        def check_lock(*_):
            self.assertRaises(HeldError, self.fake.client().acquire, "seat/A-02", lease=5)

        self.store.read_free_seats.return_value = {"A-01", "A-02"}
        self.store.hold_seats.side_effect = check_lock
        reserve_seats(self.store, self.fake.client(), {}, ["A-01", "A-02"])
        self.store.hold_seats.assert_called_once()

    def test_database_decides_the_result_if_the_lock_is_lost(self):
        def lose_locks(*_):
            self.fake.lose("seat/A-01")
            self.fake.lose(GATE.key)
            return DEFAULT

        self.store.read_free_seats.return_value = {"A-01"}
        client = self.fake.client()
        for is_written in (True, False):
            for write in (self.store.hold_seats, self.store.hold_standing):
                write.configure_mock(side_effect=lose_locks, return_value=is_written)
            self.assertIs(reserve_seats(self.store, client, {}, ["A-01"]), is_written)
            self.assertIs(reserve_standing(self.store, client, {}, 1), is_written)

    def test_database_is_not_reached_without_a_permit(self):
        self.fake.fail_next(OverloadedError())
        self.assertRaises(OverloadedError, reserve_standing, self.store, self.fake.client(), {}, 1)
        self.store.hold_standing.assert_not_called()

    def test_buyer_is_not_offered_an_empty_choice(self):
        app = create_app(self.store, self.fake.client(), Mock(), Mock())
        app.secret_key = "test"
        order = Mock(state="choosing", available=1, standing_available=0, is_sold_out=False)
        order._asdict.return_value = {"state": "choosing"}
        self.store.order.return_value = order
        # A rival can reserve the last seat between the reads of the stock and the hall.
        for is_free, state in ((True, "choosing"), (False, "all_in_carts")):
            self.store.hall.return_value = {"A-01": is_free}
            self.assertEqual(app.test_client().post("/visit").json["state"], state)

    def test_guides_quote_the_shop(self):
        def unindented(text):
            return re.sub("(?m)^ +", "", text)

        code = "".join((SHOP / name).read_text() for name in ("app.py", "store.py"))
        for name in ("tutorial", "patterns"):
            guide = (SHOP.parents[1] / f"docs/guide/{name}.md").read_text()
            quotes = re.findall("```(?:python|sql)\n(.*?)```", guide, re.DOTALL)
            self.assertTrue(quotes)
            for quote in quotes:
                self.assertTrue(unindented(quote) in unindented(code), f"{name}.md:\n{quote}")


if __name__ == "__main__":
    unittest.main()
