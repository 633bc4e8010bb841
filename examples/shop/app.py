"""A ticket shop: wait, choose, reserve, pay, confirm. `docs/guide/tutorial.md` explains it."""

import logging
import os
import time
import uuid
from contextlib import suppress

from flask import Flask, request, session
from psycopg import OperationalError
from room import Room
from store import TICKETS_MAX, Store

from ticketing_client import Client, Config, LockLostError, Permits, TicketingError

LEASE_S = 2
WAIT_S = 5
GATE = Permits("gate/standing", 2)

log = logging.getLogger("shop")


def from_environment() -> Flask:
    logging.basicConfig(format="worker %(process)d: %(message)s")
    log.setLevel(logging.INFO)
    locks = Client(Config.from_file(os.environ["TICKETING_CONFIG"]))
    room = Room(os.environ["TICKETING_GATEWAY"])
    return create_app(Store(os.environ["DATABASE_URL"]), locks, room, Payments())


def create_app(store: Store, locks: Client, room: Room, payments: "Payments") -> Flask:
    app = Flask(__name__)
    app.config.update(MAX_CONTENT_LENGTH=4096, SESSION_COOKIE_SAMESITE="Lax")
    app.config.from_prefixed_env()

    def current_order():
        if "id" not in session:
            session.update(id=uuid.uuid4().hex, arrived_at=time.time())
        return store.order(session["id"])

    @app.get("/")
    def index():
        return app.send_static_file("index.html")

    @app.get("/about")
    def about():
        """A page that has no part in the sale, but needs a worker and the database."""
        return {"seats": len(store.hall())}

    # Every POST replies with the buyer's state, and is safe to repeat.
    @app.post("/visit")
    def visit():
        order = current_order()
        # Only a place that has no order yet reaches the queue, whatever the cookie says.
        has_permit = order.state == "waiting" and room.poll(session)
        if has_permit and store.admit(order, session["arrived_at"]):
            order = current_order()
        if order.state == "waiting" or (order.state == "choosing" and not order.available):
            return {"state": "waiting", "all_in_carts": not order.available, **room.status(session)}
        if order.state == "choosing":
            return order._asdict() | {"hall": store.hall(), "tickets_max": TICKETS_MAX}
        room.leave(session)
        return order._asdict()

    @app.post("/cart")
    def reserve():
        seats, quantity = request.form.getlist("seat"), request.form.get("standing", 0, int)
        hall = store.hall() if seats else {}
        is_valid = len(hall.keys() & seats) == len(seats) and not (seats and quantity)
        if not is_valid or not 1 <= (len(seats) or quantity) <= TICKETS_MAX:
            return {"error": f"Choose 1 to {TICKETS_MAX} seats, or as many standing tickets."}, 400
        order = current_order()
        # The database accepts or rejects the write by itself, so a lost lock is no error.
        with suppress(LockLostError):
            # Check the stock first: a request that cannot succeed needs no lock.
            if order.state == "choosing" and seats and all(hall[seat] for seat in seats):
                reserve_seats(store, locks, order.id, seats)
            elif order.state == "choosing" and 0 < quantity <= order.standing_available:
                reserve_standing(store, locks, order.id, quantity)
        reply = visit()
        if reply["state"] == "choosing":
            return reply | {"error": "Those tickets are not available. Please choose again."}, 409
        return reply

    @app.post("/pay")
    def pay():
        order = current_order()
        room.leave(session)  # in case that failed after the reservation
        if store.start_payment(order.id):
            payments.charge(order.id)
            store.confirm(order.id)
        if current_order().state == "expired":
            payments.refund(order.id)
        return visit()

    @app.post("/leave")
    def leave():
        store.abandon(current_order().id)
        if current_order().state in ("paying", "paid"):
            return visit()
        room.leave(session)
        session.clear()
        return {"state": "left"}

    @app.errorhandler(TicketingError)
    @app.errorhandler(OperationalError)
    def unavailable(error):
        log.warning("%s", error)
        return {"error": "The shop is busy."}, 503, {"Retry-After": "1"}

    return app


def reserve_standing(store: Store, locks: Client, order_id: str, quantity: int):
    with locks.acquire(GATE, lease=LEASE_S, wait=WAIT_S):
        store.hold_standing(order_id, quantity)


def reserve_seats(store: Store, locks: Client, order_id: str, seats: list[str]):
    with locks.acquire([f"seat/{seat}" for seat in seats], lease=LEASE_S, wait=WAIT_S) as ticket:
        # Your own seating rules go between this read and the write.
        if store.read_free_seats(ticket, seats) == set(seats):
            store.hold_seats(ticket, order_id, seats)


class Payments:
    """Stands in for a payment provider, which charges or refunds each order's id at most once."""

    def charge(self, order_id: str):
        time.sleep(float(os.environ["PAYMENT_S"]))
        log.info("requested the charge of order %s", order_id)

    def refund(self, order_id: str):
        log.info("requested the refund of any charge of order %s", order_id)
