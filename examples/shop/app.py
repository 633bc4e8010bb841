"""A ticket shop with several worker processes. `docs/guide/tutorial.md` explains it."""

import logging
import os
import time

from flask import Flask, request
from psycopg_pool import ConnectionPool

from ticketing_client import Client, Config, IndeterminateError, NotAcquiredError, Reason, Ticket

LEASE_S = 2
WAIT_S = 60
PAYMENT_S = 0.05
ATTEMPTS_MAX = 3
SEATS_MAX = 16

# Reads the seats and advances their fence. From then on, earlier lock holders cannot write.
READ = """
WITH mine AS (
    SELECT seat FROM seats
     WHERE seat = ANY(%(seats)s) AND domain = %(domain)s AND fence < %(token)s
     ORDER BY seat FOR UPDATE
)
UPDATE seats SET fence = %(token)s WHERE seat IN (SELECT seat FROM mine)
RETURNING seat, buyer
"""

# Sells all of the seats, or none if a later lock holder has read any of them.
SELL = """
WITH mine AS (
    SELECT seat FROM seats
     WHERE seat = ANY(%(seats)s) AND domain = %(domain)s AND fence = %(token)s
     ORDER BY seat FOR UPDATE
)
UPDATE seats SET buyer = %(buyer)s
 WHERE seat = ANY(%(seats)s) AND (SELECT count(*) FROM mine) = %(count)s
"""

logging.basicConfig(level=logging.INFO, format="worker %(process)d: %(message)s")
logging.getLogger("psycopg").setLevel(logging.WARNING)
app = Flask(__name__)
app.config["MAX_CONTENT_LENGTH"] = 4096

locks = Client(Config.from_file(os.environ["TICKETING_CONFIG"]))
# With autocommit, a paused worker holds no row locks that would block the next buyer.
database = ConnectionPool(
    os.environ["DATABASE_URL"],
    kwargs={"autocommit": True, "application_name": f"worker {os.getpid()}"},
    open=True,
)


class StaleTokenError(Exception):
    """The lease expired, and another buyer has locked one of the seats since."""


@app.get("/")
def index():
    return app.send_static_file("index.html")


@app.get("/seats")
def list_seats():
    return dict(execute("SELECT seat, buyer IS NOT NULL FROM seats").fetchall())


@app.post("/orders")
def order():
    buyer, seats = request.form.get("buyer", ""), request.form.getlist("seat")
    if not buyer or not buyer.isprintable():
        return {"error": "buyer must be a printable name"}, 400
    if not 1 <= len(seats) <= SEATS_MAX or len(list_seats().keys() & seats) < len(seats):
        return {"error": f"choose 1 to {SEATS_MAX} different seats from /seats"}, 400

    keys = [f"seat/{seat}" for seat in seats]
    for _ in range(ATTEMPTS_MAX):
        try:
            with locks.acquire(keys, lease=LEASE_S, wait=WAIT_S) as ticket:
                return sell(ticket, seats, buyer)
        except StaleTokenError:
            app.logger.warning("the fence rejected the order of %s", buyer)
        except NotAcquiredError as error:
            # A lease can also run out before a paused worker has seen its grant.
            if error.reason is not Reason.LEASE_TOO_SHORT:
                raise
    return unavailable(f"the lease expired {ATTEMPTS_MAX} times")


@app.errorhandler(NotAcquiredError)
@app.errorhandler(IndeterminateError)
def unavailable(error):
    app.logger.warning("%s", error)
    return {"error": "nothing was sold; please try again"}, 503, {"Retry-After": "1"}


def sell(ticket: Ticket, seats: list[str], buyer: str):
    fenced = {"seats": seats, "domain": ticket.domain, "token": ticket.token}
    rows = execute(READ, **fenced).fetchall()
    if sold := [seat for seat, owner in rows if owner]:
        return {"error": f"already sold: {', '.join(sold)}"}, 409
    if len(rows) < len(seats):
        raise StaleTokenError

    # A real shop authorizes the payment here, and captures it only if the write succeeds.
    time.sleep(PAYMENT_S)

    if execute(SELL, **fenced, buyer=buyer, count=len(seats)).rowcount == 0:
        raise StaleTokenError
    app.logger.info("sold %s to %s with token %d", ", ".join(seats), buyer, ticket.token)
    return {"buyer": buyer, "seats": seats}, 201


def execute(statement: str, **parameters):
    with database.connection() as connection:
        return connection.execute(statement, parameters)
