"""The Python client of the Ticketing lock server.

Use `Client` with threads and `AsyncClient` with asyncio:

    with Client(Config.from_file("client.toml")) as client:
        with client.acquire("seat/A-12", lease=5, wait=60) as ticket:
            sell("A-12", fence=ticket.token)

All durations are in seconds. Connection problems go to the `ticketing_client` logger.
"""

from ._async import AsyncClient, AsyncTicket, PendingTicket
from ._blocking import Client, Ticket
from ._config import Config
from ._errors import (
    IndeterminateError,
    InvalidArgumentError,
    NotAcquiredError,
    Reason,
    TicketingError,
    UnconfirmedReleaseError,
)

__all__ = [
    "AsyncClient",
    "AsyncTicket",
    "Client",
    "Config",
    "IndeterminateError",
    "InvalidArgumentError",
    "NotAcquiredError",
    "PendingTicket",
    "Reason",
    "Ticket",
    "TicketingError",
    "UnconfirmedReleaseError",
]
