"""The shop's database. Every statement follows the rules of `docs/guide/fencing.md`."""

import os

from psycopg_pool import ConnectionPool

from ticketing_client import Ticket

# The shop has one event and one quota, so those tables have one row.
SCHEMA = """
CREATE TABLE event (price int NOT NULL, domain text NOT NULL, write_fence bigint DEFAULT 0);
CREATE TABLE seats (seat text PRIMARY KEY, buyer text, fence bigint DEFAULT 0);
CREATE TABLE standing (capacity int NOT NULL, buyers text[] DEFAULT '{}', fence bigint DEFAULT 0);
"""

# Starts every statement of an order. It has no row once a later holder has changed the event.
ADMITTED = """
WITH admitted AS (
    SELECT price FROM event WHERE domain = %(domain)s AND write_fence < %(token)s FOR SHARE
)"""

# Reads the seats and advances their fence. From then on, earlier lock holders cannot write.
READ = f"""{ADMITTED}, mine AS (
    SELECT seat FROM seats, admitted
     WHERE seat = ANY(%(seats)s) AND fence < %(token)s
     ORDER BY seat FOR UPDATE OF seats
)
UPDATE seats SET fence = %(token)s FROM admitted WHERE seat IN (SELECT seat FROM mine)
RETURNING seat, buyer, price
"""

# Sells all of the seats, or none if a later lock holder has read any of them.
SELL = f"""{ADMITTED}, mine AS (
    SELECT seat FROM seats, admitted
     WHERE seat = ANY(%(seats)s) AND fence = %(token)s
     ORDER BY seat FOR UPDATE OF seats
)
UPDATE seats SET buyer = %(buyer)s
 WHERE seat = ANY(%(seats)s) AND (SELECT count(*) FROM mine) = %(rows)s
"""

READ_STANDING = f"""{ADMITTED}
UPDATE standing SET fence = %(token)s FROM admitted WHERE fence < %(token)s
RETURNING capacity - cardinality(buyers), price
"""

SELL_STANDING = f"""{ADMITTED}
UPDATE standing SET buyers = buyers || %(buyer)s::text FROM admitted WHERE fence = %(token)s
"""

SET_PRICE = """
UPDATE event SET price = %(price)s, write_fence = %(token)s
 WHERE domain = %(domain)s AND write_fence <= %(token)s
"""

# A statement of its own, so that it sees the orders that SET_PRICE had to wait for.
NO_LATER_ORDER = """
SELECT 1 WHERE %(token)s > ALL (SELECT fence FROM seats UNION SELECT fence FROM standing)
"""


class StaleTokenError(Exception):
    """The lease expired, and a later lock holder has used the same data since."""


class Store:
    """Each method that takes a ticket raises `StaleTokenError` if the fence rejects it."""

    def __init__(self, url: str):
        # With autocommit, a paused order holds no row locks that would block the next buyer.
        options = {"autocommit": True, "application_name": f"worker {os.getpid()}"}
        self._pool = ConnectionPool(url, kwargs=options, open=True)

    def seats(self) -> dict[str, bool]:
        """Return whether each seat is sold."""
        with self._pool.connection() as database:
            return dict(database.execute("SELECT seat, buyer IS NOT NULL FROM seats").fetchall())

    def read_seats(self, ticket: Ticket, seats: list[str]) -> tuple[list[str], int]:
        """Return those of the seats that are sold, and the price of one."""
        with self._pool.connection() as database:
            rows = fenced(database, READ, ticket, len(seats), seats=seats).fetchall()
        return [seat for seat, buyer, _ in rows if buyer], rows[0][2]

    def sell_seats(self, ticket: Ticket, seats: list[str], buyer: str):
        with self._pool.connection() as database:
            fenced(database, SELL, ticket, len(seats), seats=seats, buyer=buyer)

    def read_standing(self, ticket: Ticket) -> tuple[int, int]:
        """Return the number of standing tickets left, and the price of one."""
        with self._pool.connection() as database:
            return fenced(database, READ_STANDING, ticket).fetchone()

    def sell_standing(self, ticket: Ticket, buyer: str):
        with self._pool.connection() as database:
            fenced(database, SELL_STANDING, ticket, buyer=buyer)

    def set_price(self, ticket: Ticket, price: int) -> int:
        with self._pool.connection() as database, database.transaction():
            fenced(database, SET_PRICE, ticket, price=price)
            fenced(database, NO_LATER_ORDER, ticket)
        return price


def fenced(database, statement: str, ticket: Ticket, rows=1, **parameters):
    parameters |= {"domain": ticket.domain, "token": ticket.token, "rows": rows}
    cursor = database.execute(statement, parameters)
    if cursor.rowcount != rows:
        raise StaleTokenError(f"the fence rejected token {ticket.token}")
    return cursor
