"""The shop's database. Each statement commits by itself, so a paused worker holds no row locks."""

import os

import psycopg
from psycopg.rows import namedtuple_row

from ticketing_client import Ticket

CART_S = 600
PAY_S = 60

SCHEMA = f"""
CREATE TABLE orders (
    id         text PRIMARY KEY,
    visitor    bigint,                        -- the buyer's number in the waiting room
    state      text NOT NULL DEFAULT 'cart',  -- then paying, and finally paid or expired
    expires_at timestamptz NOT NULL DEFAULT now() + '{CART_S} s',
    standing   int NOT NULL DEFAULT 0,
    seats      text[] NOT NULL DEFAULT '{{}}'
);
CREATE UNIQUE INDEX ON orders (visitor) WHERE state <> 'expired';
CREATE INDEX ON orders (state, expires_at);
CREATE TABLE standing (available int NOT NULL);
CREATE TABLE seats (seat text PRIMARY KEY, domain text, fence bigint DEFAULT 0, order_id text);

CREATE VIEW hall AS
SELECT seat, order_id IS NULL OR state = 'expired' AS is_free
  FROM seats LEFT JOIN orders ON id = order_id;
CREATE VIEW stock AS
SELECT available AS standing_available,
       available + (SELECT count(*) FROM hall WHERE is_free) AS available
  FROM standing;
CREATE VIEW overdue AS
SELECT id FROM orders WHERE state IN ('cart', 'paying') AND expires_at <= now();
"""

# Tickets in carts may come back, so the event is sold out only when no cart is left.
ORDER = """
SELECT %(id)s::text AS id, standing, seats, stock.*, EXISTS (SELECT FROM overdue) AS has_overdue,
       extract(epoch FROM expires_at - now())::int AS seconds_left,
       coalesce(state, 'choosing') AS state,
       available = 0 AND NOT EXISTS (SELECT FROM orders WHERE state IN ('cart', 'paying'))
           AS is_sold_out
  FROM stock LEFT JOIN orders ON id = %(id)s
"""

EXPIRE = """
WITH expired AS (
    UPDATE orders SET state = 'expired'
     WHERE id IN (SELECT id FROM overdue FOR UPDATE SKIP LOCKED) RETURNING standing
)
UPDATE standing SET available = available + (SELECT coalesce(sum(standing), 0) FROM expired)
"""

HOLD_STANDING = """
WITH taken AS (
    UPDATE standing SET available = available - %(quantity)s WHERE available >= %(quantity)s
    RETURNING available
)
INSERT INTO orders (id, visitor, standing) SELECT %(id)s, %(visitor)s, %(quantity)s FROM taken
"""

# Reads the seats and advances their fence. From then on, earlier lock holders cannot write.
READ_SEATS = """
UPDATE seats SET fence = %(token)s WHERE seat IN (
    SELECT seat FROM seats WHERE seat = ANY(%(seats)s) AND domain = %(domain)s AND fence < %(token)s
     ORDER BY seat FOR UPDATE)
RETURNING seat, order_id IS NULL OR (SELECT state = 'expired' FROM orders WHERE id = order_id)
"""

# Holds all of the seats, or none if a later lock holder has read any of them.
HOLD_SEATS = """
WITH mine AS (
    SELECT FROM seats WHERE seat = ANY(%(seats)s) AND fence = %(token)s ORDER BY seat FOR UPDATE
), cart AS (
    INSERT INTO orders (id, visitor, seats) SELECT %(id)s, %(visitor)s, %(seats)s
     WHERE (SELECT count(*) FROM mine) = %(count)s
    RETURNING id
)
UPDATE seats SET order_id = id FROM cart WHERE seat = ANY(%(seats)s)
"""

# Extends the hold once, so that a payment in the cart's last second can finish.
START_PAYMENT = f"""
UPDATE orders SET state = 'paying', expires_at =
       CASE state WHEN 'cart' THEN greatest(expires_at, now() + '{PAY_S} s') ELSE expires_at END
 WHERE id = %(id)s AND state IN ('cart', 'paying')
"""

CONFIRM = "UPDATE orders SET state = 'paid' WHERE id = %(id)s AND state IN ('paying', 'paid')"

ABANDON = "UPDATE orders SET expires_at = now() WHERE id = %(id)s AND state = 'cart'"


class Store:
    """Has one connection, as a synchronous worker serves one request at a time."""

    def __init__(self, url: str):
        self._url = url
        self._connection = None

    def order(self, order_id: str):
        """Return the buyer's state and the stock. Overdue carts expire here, not in a cron job."""
        order = self._run(ORDER, id=order_id).fetchone()
        if order.has_overdue:
            self._run(EXPIRE)
            order = self._run(ORDER, id=order_id).fetchone()
        return order

    def hall(self) -> dict[str, bool]:
        """Return whether each seat is free."""
        return dict(self._run("SELECT seat, is_free FROM hall").fetchall())

    def hold_standing(self, buyer: dict, quantity: int) -> bool:
        return self._run(HOLD_STANDING, **buyer, quantity=quantity).rowcount == 1

    def read_free_seats(self, ticket: Ticket, seats: list[str]) -> set[str]:
        """Return those of the seats that are free, and whose fence accepts the ticket."""
        rows = self._run(READ_SEATS, seats=seats, token=ticket.token, domain=ticket.domain)
        return {seat for seat, is_free in rows if is_free}

    def hold_seats(self, ticket: Ticket, buyer: dict, seats: list[str]) -> bool:
        """Return false if the fence rejects the ticket."""
        rows = self._run(HOLD_SEATS, **buyer, seats=seats, count=len(seats), token=ticket.token)
        return rows.rowcount > 0

    def start_payment(self, order_id: str) -> bool:
        return self._run(START_PAYMENT, id=order_id).rowcount == 1

    def confirm(self, order_id: str):
        """Do nothing if the cart has expired, and its tickets are on sale again."""
        self._run(CONFIRM, id=order_id)

    def abandon(self, order_id: str):
        self._run(ABANDON, id=order_id)

    def _run(self, statement: str, **parameters):
        if self._connection is None or self._connection.closed:
            options = {"row_factory": namedtuple_row, "application_name": str(os.getpid())}
            self._connection = psycopg.connect(self._url, autocommit=True, **options)
        return self._connection.execute(statement, parameters)
