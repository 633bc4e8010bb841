"""Sends a crowd to the shop. Its buyers make the same requests as a browser."""

import argparse
import asyncio
import json
import random
import re
import resource
import socket
import time
from collections import Counter
from urllib.parse import urlencode

CHOOSE_S = (0.5, 1.5)
RETRY_S = (1, 3)
REFRESH_S = 5
TIMEOUT_S = 30
SALE_TIMEOUT_S = 600
ARRIVALS_PER_S = 500


class Buyer:
    def __init__(self, port: int, rng=random):
        self.port, self.cookies = port, {}
        self.quantity, self.prefers_seats = rng.randint(1, 4), rng.random() < 0.2
        self.choose_s, self.abandons = rng.uniform(*CHOOSE_S), rng.random() < 0.1
        self.order, self.tickets = {}, 0

    async def buy(self, abandon=None):
        """Go through the shop. Some buyers call `abandon` with their cart instead of paying."""
        order = await self.insist("/visit")
        while order["state"] not in ("paid", "sold_out", "closed", "expired"):
            # The waiting room's replies say when to poll.
            if "retry_after_ms" in order or order["state"] == "all_in_carts":
                await asyncio.sleep(order.get("retry_after_ms", 1000 * REFRESH_S) / 1000)
                order = await self.insist("/visit")
            elif order["state"] == "choosing":
                await asyncio.sleep(self.choose_s)
                order = await self.insist("/cart", **self._choose(order))
            elif self.abandons and abandon:
                abandon(order["id"])
                break
            else:
                order = await self.insist("/pay")
        self.order = order
        if order["state"] == "paid":
            self.tickets = order["standing"] + len(order["seats"])

    def _choose(self, order):
        free = [seat for seat, is_free in order["hall"].items() if is_free]
        if free and (self.prefers_seats or not order["standing_available"]):
            return {"seat": free[: self.quantity]}
        return {"standing": min(self.quantity, order["standing_available"])}

    async def insist(self, path, **form):
        """Repeat the request after each error, as people do."""
        while True:
            status, reply = await self.send("POST", path, **form)
            if status < 500:
                return reply
            await asyncio.sleep(random.uniform(*RETRY_S))

    async def send(self, method, path, **form):
        """Return the status and the JSON body. No response counts as 504, as behind a proxy."""
        body = urlencode(form, doseq=True)
        cookies = "; ".join(map("=".join, self.cookies.items()))
        head = f"{method} {path} HTTP/1.0\r\nHost: 127.0.0.1:{self.port}\r\n"
        head += f"Accept: application/json\r\nCookie: {cookies}\r\n"
        head += f"Content-Type: application/x-www-form-urlencoded\r\nContent-Length: {len(body)}"
        try:
            response = await asyncio.wait_for(self._exchange(f"{head}\r\n\r\n{body}"), TIMEOUT_S)
            head, body = response.split(b"\r\n\r\n", 1)
            status, reply = int(head.split()[1]), json.loads(body)
        except (OSError, asyncio.TimeoutError, ValueError):
            return 504, {}
        cookies = re.findall("(?i)\nSet-Cookie: ([^=]+)=([^;\r]*)", head.decode())
        self.cookies = self.cookies | dict(cookies)
        return status, reply

    async def _exchange(self, request: str) -> bytes:
        # An HTTP library would take several times the CPU, which the shop needs.
        loop, response = asyncio.get_running_loop(), b""
        with socket.socket() as connection:
            connection.setblocking(False)
            await loop.sock_connect(connection, ("127.0.0.1", self.port))
            await loop.sock_sendall(connection, request.encode())
            while data := await loop.sock_recv(connection, 65536):
                response += data
        return response


class Crowd:
    """Buyers in arrival order. A seed gives the same buyers each time."""

    def __init__(self, port: int, size: int, seed=None):
        rng = random.Random(seed)
        self.buyers = [Buyer(port, rng) for _ in range(size)]
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    async def run(self, abandon=None):
        began_at, visits = time.monotonic(), []
        for number, buyer in enumerate(self.buyers):
            await asyncio.sleep(began_at + number / ARRIVALS_PER_S - time.monotonic())
            visits.append(asyncio.create_task(buyer.buy(abandon)))
        await asyncio.wait_for(asyncio.gather(*visits), SALE_TIMEOUT_S)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("buyers", type=int)
    parser.add_argument("--port", type=int, default=8000, help="the shop's HTTP port")
    arguments = parser.parse_args()
    crowd = Crowd(arguments.port, arguments.buyers)
    if asyncio.run(Buyer(arguments.port).send("GET", "/about"))[0] != 200:
        parser.error(f"no shop responds on port {arguments.port}; start one with `make shop`")
    asyncio.run(crowd.run())
    outcomes = Counter(buyer.order["state"].replace("closed", "sold_out") for buyer in crowd.buyers)
    print(", ".join(f"{count} {state.replace('_', ' ')}" for state, count in outcomes.items()))
