"""The Python client of the Ticketing lock server.

Use `Client` with threads and `AsyncClient` with asyncio:

    with Client(Config.from_file("client.toml")) as client:
        with client.acquire("seat/A-12", lease=5, wait=60) as ticket:
            sell("A-12", fence=ticket.token)

A duration is a number of seconds or a `timedelta`. Connection problems go to the `ticketing_client`
logger. See also `ticketing_client.testing` and `ticketing_client.django`.
"""

from ._arguments import Permits, Shared
from ._async import AsyncClient, AsyncTicket, PendingTicket
from ._blocking import Client, Ticket
from ._calls import QueuePosition
from ._config import Config
from ._errors import (
    ClosedError,
    DismissedError,
    HeldError,
    IndeterminateError,
    InvalidArgumentError,
    LeaseTooShortError,
    LockLostError,
    NotAcquiredError,
    OverloadedError,
    PermissionDeniedError,
    TicketingError,
    TimedOutError,
    UnavailableError,
    UnconfirmedReleaseError,
)
from ._events import AcquireEnded, Connected, Disconnected, Event, LockEnded

__all__ = [
    "AcquireEnded",
    "AsyncClient",
    "AsyncTicket",
    "Client",
    "ClosedError",
    "Config",
    "Connected",
    "Disconnected",
    "DismissedError",
    "Event",
    "HeldError",
    "IndeterminateError",
    "InvalidArgumentError",
    "LeaseTooShortError",
    "LockEnded",
    "LockLostError",
    "NotAcquiredError",
    "OverloadedError",
    "PendingTicket",
    "PermissionDeniedError",
    "Permits",
    "QueuePosition",
    "Shared",
    "Ticket",
    "TicketingError",
    "TimedOutError",
    "UnavailableError",
    "UnconfirmedReleaseError",
]
