"""A ticket shop: choose, reserve, pay, confirm. `docs/guide/tutorial.md` explains it."""

import json
import logging
import os
import time
import uuid
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException

from flask import Flask, request, session
from psycopg import OperationalError
from psycopg.errors import UniqueViolation
from store import Store

from ticketing_client import Client, Config, LockLostError, Permits, TicketingError

TICKETS_MAX = 4
PAYMENT_S = 1
ROOM = "sale"
LEASE_S = 2
WAIT_S = 5
GATE = Permits("gate/standing", 2)

log = logging.getLogger("shop")


def from_environment() -> Flask:
    logging.basicConfig(format="worker %(process)d: %(message)s")
    log.setLevel(logging.INFO)
    locks = Client(Config.from_file(os.environ["TICKETING_CONFIG"]))
    return create_app(Store(os.environ["DATABASE_URL"]), locks, Payments(), close_room)


def create_app(store: Store, locks: Client, payments: "Payments", on_sold_out) -> Flask:
    app = Flask(__name__)
    app.config.update(MAX_CONTENT_LENGTH=4096, SESSION_COOKIE_SAMESITE="Lax")
    app.config.from_prefixed_env()

    def current_order():
        return store.order(session.setdefault("id", uuid.uuid4().hex))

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
        if order.is_sold_out:
            on_sold_out()
        if order.state != "choosing":
            return order._asdict()
        hall = store.hall() if order.available else {}
        # A rival may have reserved the last seat since the stock was read.
        if not order.standing_available and not any(hall.values()):
            return {"state": "sold_out" if order.is_sold_out else "all_in_carts"}
        return order._asdict() | {"hall": hall, "tickets_max": TICKETS_MAX}

    @app.post("/cart")
    def reserve():
        seats, quantity = request.form.getlist("seat"), request.form.get("standing", 0, int)
        hall = store.hall() if seats else {}
        is_valid = len(hall.keys() & seats) == len(seats) and not (seats and quantity)
        if not is_valid or not 1 <= (len(seats) or quantity) <= TICKETS_MAX:
            return {"error": f"Choose 1 to {TICKETS_MAX} seats, or as many standing tickets."}, 400
        order = current_order()
        buyer = {"id": order.id, "visitor": request.headers.get("Ticketing-Visitor", type=int)}
        error = "Those tickets are not available. Please choose again."
        try:
            # Check the stock first: a request that cannot succeed needs no lock.
            if order.state == "choosing" and seats and all(hall[seat] for seat in seats):
                reserve_seats(store, locks, buyer, seats)
            elif order.state == "choosing" and 0 < quantity <= order.standing_available:
                reserve_standing(store, locks, buyer, quantity)
        except UniqueViolation:
            error = "You already have an order in another browser."
        reply = visit()
        if reply["state"] == "choosing":
            return reply | {"error": error}, 409
        return reply

    @app.post("/pay")
    def pay():
        order = current_order()
        if store.start_payment(order.id):
            payments.charge(order.id)
            store.confirm(order.id)
        if current_order().state == "expired":
            payments.refund(order.id)
        return visit()

    @app.post("/cancel")
    def cancel():
        store.abandon(current_order().id)
        if current_order().state == "expired":
            session.clear()
        return visit()

    @app.errorhandler(TicketingError)
    @app.errorhandler(OperationalError)
    def unavailable(error):
        log.warning("%s", error)
        return {"error": "The shop is busy."}, 503, {"Retry-After": "1"}

    return app


def reserve_standing(store: Store, locks: Client, buyer: dict, quantity: int) -> bool:
    is_reserved = False
    # The database checks the stock by itself, so its result stands even if the permit was lost.
    with suppress(LockLostError), locks.acquire(GATE, lease=LEASE_S, wait=WAIT_S):
        is_reserved = store.hold_standing(buyer, quantity)
    return is_reserved


def reserve_seats(store: Store, locks: Client, buyer: dict, seats: list[str]) -> bool:
    keys = [f"seat/{seat}" for seat in seats]
    is_reserved = False
    # The fence accepts or rejects the write, so its result stands even if the lock was lost.
    with suppress(LockLostError), locks.acquire(keys, lease=LEASE_S, wait=WAIT_S) as ticket:
        # Your own seating rules go between this read and the write.
        if store.read_free_seats(ticket, seats) == set(seats):
            is_reserved = store.hold_seats(ticket, buyer, seats)
    return is_reserved


def close_room():
    """Notify the waiting visitors. If that fails, the next one to enter causes another attempt."""
    body = json.dumps({"room": ROOM, "message": "Sorry, every ticket has been sold."})
    try:
        with closing(HTTPConnection(os.environ["TICKETING_GATEWAY"], timeout=1)) as gateway:
            gateway.request("POST", "/v1/rooms/close", body, {"Content-Type": "application/json"})
            if (response := gateway.getresponse()).status != 200:
                raise HTTPException(response.read().decode())
    except (OSError, HTTPException) as error:
        log.warning("cannot close the waiting room: %s", error)


class Payments:
    """Stands in for a payment provider, which charges or refunds each order's id at most once."""

    def charge(self, order_id: str):
        time.sleep(PAYMENT_S)
        log.info("requested the charge of order %s", order_id)

    def refund(self, order_id: str):
        log.info("requested the refund of any charge of order %s", order_id)
