"""A ticket shop with several worker processes. `docs/guide/tutorial.md` explains it."""

import logging
import os
import time
from contextlib import suppress

from flask import Flask, request
from store import StaleTokenError, Store

from ticketing_client import (
    Client,
    Config,
    DismissedError,
    IndeterminateError,
    LeaseTooShortError,
    LockLostError,
    NotAcquiredError,
    Shared,
    Ticket,
    UnconfirmedReleaseError,
)

LEASE_S = 2
WAIT_S = 60
PAYMENT_S = 0.05
ATTEMPTS_MAX = 3
# A key set has up to 16 keys, and one is the event.
SEATS_MAX = 15
PRICE_MAX = 10_000

log = logging.getLogger("shop")


def from_environment() -> Flask:
    logging.basicConfig(format="worker %(process)d: %(message)s")
    log.setLevel(logging.INFO)
    locks = Client(Config.from_file(os.environ["TICKETING_CONFIG"]))
    return create_app(locks, Store(os.environ["DATABASE_URL"]))


def create_app(locks: Client, store: Store) -> Flask:
    app = Flask(__name__)
    app.config["MAX_CONTENT_LENGTH"] = 4096
    app.register_error_handler(NotAcquiredError, unavailable)
    app.register_error_handler(IndeterminateError, unavailable)
    app.register_error_handler(DismissedError, lambda _: sold_out())

    @app.get("/")
    def index():
        return app.send_static_file("index.html")

    @app.get("/seats")
    def list_seats():
        return store.seats()

    @app.post("/orders")
    def order():
        buyer, seats = request.form.get("buyer", ""), request.form.getlist("seat")
        if not buyer or not buyer.isprintable():
            return {"error": "buyer must be a printable name"}, 400
        if "standing" in request.form and not seats:
            keys = [Shared("event"), "quota/standing"]
            return locked(locks, keys, lambda it: sell_standing(store, it, buyer), dismissible=True)
        is_valid = 1 <= len(seats) <= SEATS_MAX and len(store.seats().keys() & seats) == len(seats)
        if not is_valid or "standing" in request.form:
            return {"error": f"choose either standing or 1 to {SEATS_MAX} different seats"}, 400
        keys = [Shared("event"), *(f"seat/{seat}" for seat in seats)]
        return locked(locks, keys, lambda ticket: sell_seats(store, ticket, seats, buyer))

    # A real shop allows this only to the organizer.
    @app.post("/price")
    def set_price():
        if not 1 <= (price := request.form.get("price", 0, int)) <= PRICE_MAX:
            return {"error": f"price must be 1 to {PRICE_MAX}"}, 400
        return locked(locks, "event", lambda ticket: {"price": store.set_price(ticket, price)})

    return app


def locked(locks: Client, keys, work, dismissible=False):
    """Return the response of `work(ticket)`, starting again if the fence rejects it."""
    for _ in range(ATTEMPTS_MAX):
        try:
            with locks.acquire(keys, lease=LEASE_S, wait=WAIT_S, dismissible=dismissible) as ticket:
                response = work(ticket)
        except (StaleTokenError, LeaseTooShortError) as error:
            log.warning("retrying for %s: %s", request.form.get("buyer", "the organizer"), error)
            continue
        except LockLostError as error:
            # The fence accepted every write, so the response stands. A retry would sell again.
            log.warning("%s", error)
        return response
    return unavailable(f"the lease expired {ATTEMPTS_MAX} times")


def sell_seats(store: Store, ticket: Ticket, seats: list[str], buyer: str):
    sold, price = store.read_seats(ticket, seats)
    if sold:
        return {"error": f"already sold: {', '.join(sold)}"}, 409
    authorize_payment(buyer, price * len(seats))
    store.sell_seats(ticket, seats, buyer)
    log.info("sold %s to %s with token %d", ", ".join(seats), buyer, ticket.token)
    return {"buyer": buyer, "seats": seats, "total": price * len(seats)}, 201


def sell_standing(store: Store, ticket: Ticket, buyer: str):
    left, price = store.read_standing(ticket)
    if left == 0:
        # The other buyers in the queue need not take the lock one by one to learn this.
        with suppress(UnconfirmedReleaseError):
            ticket.release_and_dismiss("sold out")
        return sold_out()
    authorize_payment(buyer, price)
    store.sell_standing(ticket, buyer)
    log.info("sold a standing ticket to %s with token %d", buyer, ticket.token)
    return {"buyer": buyer, "seats": ["standing"], "total": price}, 201


def authorize_payment(buyer: str, amount: int):
    """A real shop calls its provider here, and captures the payment only if the write succeeds."""
    time.sleep(PAYMENT_S)


def sold_out():
    return {"error": "sold out"}, 409


def unavailable(error):
    log.warning("%s", error)
    return {"error": "nothing was changed; please try again"}, 503, {"Retry-After": "1"}
