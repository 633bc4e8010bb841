"""Runs the PostgreSQL statements of `docs/guide/fencing.md`, as they stand in the guide."""

import os
import re
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import psycopg
from app import reserve_seats
from services import TIMEOUT_S, Services, poll
from store import SCHEMA, Store

from ticketing_client import Client, Config, Shared
from ticketing_client.testing import Fake

GUIDE = (Path(__file__).parents[2] / "docs/guide/fencing.md").read_text()
SEATS, WRITE, HALLS, READ, SELL, EVENTS, ORDER, JOB, NO_LATER_ORDER = re.findall(
    r"```sql\n(.*?)```", GUIDE.partition("\n## MySQL")[0], re.DOTALL
)
FAKE_DOMAIN = "single:" + "0" * 32
ROWS = """
INSERT INTO seats VALUES ('A-12', NULL, 'd', 5);
INSERT INTO halls VALUES ('h', 10, 0, 'd');
INSERT INTO events VALUES ('e', 'd');
INSERT INTO event_seats VALUES ('e', 'a'), ('e', 'b');
"""

# The parts of the guide's unsafe alternatives. They take the parameters of READ and SELL.
READ_UNFENCED = "SELECT sold FROM halls WHERE hall = $1 AND domain = $2 AND $3 > 0"
READ_AND_CHECK = "SELECT sold FROM halls WHERE hall = $1 AND domain = $2 AND fence < $3"
SELL_UNFENCED = SELL.replace(" AND fence = $3", "").replace("sold = $4", "sold = $4, fence = $3")


class FencingTest(unittest.TestCase):
    def setUp(self):
        self.cleanup = ExitStack()
        self.addCleanup(self.cleanup.close)
        self.services = Services(self.cleanup)
        self.services.start_database()
        self.database = self.connect()
        self.database.execute(SEATS + HALLS + EVENTS + ROWS)
        self.database.commit()

    def test_single_write(self):
        attempts = [("d", 5), ("d", 4), ("other", 6), ("d", 6), ("d", 7)]
        written = [self.rows(WRITE, "A-12", *attempt, "ada") for attempt in attempts]
        self.assertEqual(written, [0, 0, 0, 1, 0])

    def test_committed_sale_succeeds_although_its_lock_was_lost(self):
        recipe = {}
        exec(re.search("```python\n(.*?)```", GUIDE, re.DOTALL)[1], recipe)
        database = psycopg.connect(self.services.database_url, autocommit=True)
        self.cleanup.enter_context(database)
        database.execute("UPDATE seats SET domain = %s", [FAKE_DOMAIN])

        def sell(buyer):
            fake = Fake()

            def lose_and_execute(*arguments):
                fake.lose("seat/A-12")
                return database.execute(*arguments)

            return recipe["sell"](fake.client(), Mock(execute=lose_and_execute), "A-12", buyer)

        self.assertEqual([sell("ada"), sell("bob")], [True, False])
        database.execute("UPDATE seats SET buyer = NULL")
        self.assertTrue(sell("eve"), "a new fake passes the fence")

    def test_shop_reports_the_result_of_its_fence_if_the_lock_was_lost(self):
        self.database.execute(f"DROP TABLE seats; {SCHEMA}")
        self.database.execute("INSERT INTO seats VALUES ('a', $1)", [FAKE_DOMAIN])
        self.database.commit()
        store, fake = Store(self.services.database_url), Fake()

        def reserve(has_rival):
            def hold_late(*arguments):
                fake.lose("seat/a")
                if has_rival:
                    with fake.client().acquire("seat/a", lease=250) as rival:
                        store.read_free_seats(rival, ["a"])
                return store.hold_seats(*arguments)

            paused = Mock(wraps=store, hold_seats=hold_late)
            return reserve_seats(paused, fake.client(), {"id": "ada", "visitor": 1}, ["a"])

        self.assertEqual((reserve(has_rival=True), store.hall()), (False, {"a": True}))
        self.assertEqual((reserve(has_rival=False), store.hall()), (True, {"a": False}))

    def test_read_modify_write(self):
        reads = [("d", 7), ("d", 7), ("d", 6), ("other", 8)]
        self.assertEqual([self.rows(READ, "h", *read) for read in reads], [1, 0, 0, 0])
        writes = [("other", 7), ("d", 6), ("d", 8), ("d", 7)]
        self.assertEqual([self.rows(SELL, "h", *it, 1, "ada") for it in writes], [0, 0, 0, 1])
        self.assertEqual(self.rows(READ, "h", "d", 8), 1)
        self.assertEqual(self.rows(SELL, "h", "d", 7, 2, "ada"), 0)

    def test_only_fenced_writes_never_oversell(self):
        """One buyer pauses before its write, and resumes before or after the next buyer's."""
        self.start_locks()
        paused = self.abandon("h")
        self.restart_leader()
        rival = self.abandon("h")

        def sales(read, sell, writers):
            seats = {token: self.next_seat(read, token) for token in (paused, rival)}
            for token in writers:
                self.rows(sell, "h", "d", token, seats[token], "ada")
            sold = self.database.execute("SELECT seat, token FROM sales").fetchall()
            self.database.rollback()
            return sold

        for writers in ([paused, rival], [rival, paused]):
            self.assertEqual(sales(READ, SELL, writers), [(1, rival)])
            # READ_UNFENCED also stands for a holder that checked its lease before it paused.
            for read in (READ_UNFENCED, READ_AND_CHECK, READ):
                sold = sales(read, SELL_UNFENCED, writers)
                self.assertCountEqual(sold, [(1, paused), (1, rival)])

    def test_paused_holders_cannot_write_after_a_conflicting_holder(self):
        self.start_locks()
        is_stale = {}
        for number, seat in enumerate(["a", "b", "a", None, None, "b", "a", None]):
            token = self.abandon([Shared("e"), seat] if seat else "e")
            if number % 3 == 1:
                self.restart_leader()
            self.assertTrue(commits(self.database, seat, token))
            for old_seat, old_token in is_stale:
                is_stale[old_seat, old_token] |= seat is None or old_seat in (None, seat)
                committed = commits(self.database, old_seat, old_token)
                self.assertNotEqual(committed, is_stale[old_seat, old_token], (old_seat, seat))
            self.assertTrue(commits(self.database, seat, token), "a second transaction")
            is_stale[seat, token] = False

    def test_orders_overlap_and_stale_holders_see_concurrent_commits(self):
        newer, older = self.database, self.connect()
        self.assertTrue(begin(newer, "a", 2))
        self.assertTrue(commits(older, "b", 1))
        newer.commit()

        pool = self.cleanup.enter_context(ThreadPoolExecutor())
        for current, stale, token in [("a", None, 10), (None, "a", 20)]:
            self.assertTrue(begin(newer, current, token))
            committed = pool.submit(commits, older, stale, token - 1)
            poll(lambda: newer.execute("SELECT FROM pg_locks WHERE NOT granted").fetchone())
            newer.commit()
            self.assertFalse(committed.result(), (stale, current))

    def connect(self):
        options = {"cursor_factory": psycopg.RawCursor, "options": f"-c lock_timeout={TIMEOUT_S}s"}
        return self.cleanup.enter_context(psycopg.connect(self.services.database_url, **options))

    def rows(self, statement, *parameters):
        return self.database.execute(statement, parameters).rowcount

    def next_seat(self, read, token):
        return self.database.execute(read, ["h", "d", token]).fetchone()[0] + 1

    def start_locks(self):
        self.services.start_cluster(os.environ["TEST_SERVER_BINARY"])
        self.services.wait_for(self.services.leader)
        self.locks = self.cleanup.enter_context(Client(Config.from_file(self.services.config)))

    def abandon(self, keys):
        """Take a lock and never release it, like a holder that is paused past its lease."""
        return self.locks.acquire(keys, lease=2, wait=TIMEOUT_S).token

    def restart_leader(self):
        slot = poll(self.services.leader)
        leader = self.services.nodes[slot]
        leader.kill()
        leader.wait()
        self.services.nodes[slot] = self.services.spawn(f"slot-{slot}", leader.args)


def begin(database, seat, token):
    """Begin the transaction of an order for `seat`, or of a job. Return whether it is admitted."""
    if seat:
        return database.execute(ORDER, ["e", "d", token, [seat]]).rowcount == 1
    return (
        database.execute(JOB, ["e", "d", token]).rowcount == 1
        and database.execute(NO_LATER_ORDER, ["e", token]).fetchone()[0]
    )


def commits(database, seat, token):
    is_admitted = begin(database, seat, token)
    if is_admitted:
        database.commit()
    else:
        database.rollback()
    return is_admitted


if __name__ == "__main__":
    unittest.main()
