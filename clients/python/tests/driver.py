"""The driver for the conformance suite.

It uses `AsyncClient`, because Python cannot cancel a blocking call on another thread.
"""

import asyncio
import sys
from contextlib import suppress

import ticketing_client as ticketing
from ticketing_client import AsyncClient, AsyncTicket, Config, Reason

KINDS: dict[object, str] = {
    Reason.BUSY: "busy",
    Reason.TIMED_OUT: "timed_out",
    Reason.LEASE_TOO_SHORT: "lease_too_short",
    Reason.NOT_CONNECTED: "unavailable",
    Reason.NO_LEADER: "unavailable",
    Reason.CLIENT_FULL: "unavailable",
    Reason.CLOSED: "closed",
    ticketing.IndeterminateError: "indeterminate",
    ticketing.InvalidArgumentError: "invalid_argument",
    ticketing.UnconfirmedReleaseError: "unconfirmed",
    asyncio.CancelledError: "canceled",
}

tasks: dict[str, asyncio.Task[None]] = {}
tickets: dict[str, AsyncTicket] = {}


def emit(*fields: object) -> None:
    print(*fields, sep="\t", flush=True)


def emit_error(id: str, error: BaseException) -> None:
    emit(id, "error", KINDS[getattr(error, "reason", type(error))], error)


async def execute(client: AsyncClient, id: str, command: list[str]) -> None:
    try:
        match command:
            case ["acquire", wait_ms, lease_ms, min_work_ms, *keys]:
                tickets[id] = ticket = await client.acquire(
                    keys,
                    wait=int(wait_ms) / 1000,
                    lease=int(lease_ms) / 1000,
                    min_work=int(min_work_ms) / 1000,
                    on_queued=lambda ahead: emit(id, "queued", ahead),
                )
                emit(id, "acquired", ticket.token, int(ticket.time_left() * 1000))
            case ["cancel", acquire]:
                tasks[acquire].cancel()
            case ["release", acquire]:
                emit(id, "released" if await tickets[acquire].release() else "not_current")
            case ["ending", acquire, margin_ms]:
                await tickets[acquire].ending(int(margin_ms) / 1000)
                emit(id, "ending", int(tickets[acquire].time_left() * 1000))
            case ["close"]:
                await client.aclose()
                emit(id, "closed")
            case _:
                sys.exit(f"unknown command {command}")
    except (ticketing.TicketingError, asyncio.CancelledError) as error:
        emit_error(id, error)


async def main(client: AsyncClient) -> None:
    # The client connects on first use, and the scenarios expect it to have started.
    with suppress(ticketing.TicketingError):
        await client.ready(0)
    emit(0, "started")
    while line := await asyncio.to_thread(sys.stdin.buffer.readline):
        id, *command = line.decode().removesuffix("\n").split("\t")
        tasks[id] = asyncio.create_task(execute(client, id, command))


try:
    asyncio.run(main(AsyncClient(Config.from_file(sys.argv[1]))))
except ticketing.InvalidArgumentError as error:
    emit_error("0", error)
