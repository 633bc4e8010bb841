"""Runs the shop, nginx, PostgreSQL, a three-node cluster and a gateway in a temporary directory."""

import argparse
import asyncio
import os
import secrets
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import psycopg
from services import Services, free_ports, http, poll
from store import SCHEMA

from ticketing_client import Config

WORKERS = 8
# gunicorn's default, which it does not apply to an inherited socket.
BACKLOG = 2048
SEATS = [f"{row}-{number:02}" for row in "ABCDEFGH" for number in range(1, 13)]
STANDING = 404
APP = "app:from_environment()"
# A payment occupies a worker for a second, so this leaves two workers for everything else.
RATE = "6/s"


class Shop(Services):
    def __init__(self, cleanup: ExitStack, binary, port=0):
        listener = cleanup.enter_context(socket.create_server(("127.0.0.1", 0), backlog=BACKLOG))
        super().__init__(cleanup)
        self.port = port or free_ports(1)[0]
        self.url = f"http://127.0.0.1:{self.port}"
        self.start_room(binary, RATE)
        self.start_database()
        self.sql = cleanup.enter_context(
            psycopg.connect(self.database_url, autocommit=True)
        ).execute
        self.sql(SCHEMA)
        self.restock(SEATS, STANDING)
        self.threads = cleanup.enter_context(ThreadPoolExecutor(WORKERS))

        command = [sys.executable, "-m", "gunicorn", APP, f"--bind=fd://{listener.fileno()}"]
        command += [f"--workers={WORKERS}", "--preload", "--no-control-socket"]
        env = os.environ | {
            "DATABASE_URL": self.database_url,
            "TICKETING_CONFIG": self.config,
            "TICKETING_GATEWAY": f"127.0.0.1:{self.gateway_port}",
            "FLASK_SECRET_KEY": f"key-{secrets.token_hex()}",
        }
        here = Path(__file__).parent
        self.spawn("shop", command, cwd=here, env=env, pass_fds=[listener.fileno()])
        self.start_nginx(self._site(listener.getsockname()[1]))
        # nginx writes this file once it has the port, on which another program might respond.
        pid_file = self.dir / "nginx.pid"
        self.wait_for(lambda: pid_file.stat() and http.open(f"{self.url}/about", timeout=1)).close()

    def _site(self, app_port: int) -> str:
        """Adapt the shipped nginx configuration to this shop's ports and routes."""
        site = self.room_config("nginx.conf")
        for old, new in {
            "127.0.0.1:8000": f"127.0.0.1:{app_port}",
            "listen 80": f"listen 127.0.0.1:{self.port} backlog={BACKLOG}",
            # A buyer with a cart can pay even after the session, or while the gateway is down.
            "location /static/": "location ~ ^/(about|pay)$",
        }.items():
            assert old in site, old
            site = site.replace(old, new)
        return site

    def restock(self, seats: list[str], standing: int):
        domain = f"cluster:{Config.from_file(self.config).identity}"
        self.sql("TRUNCATE orders, seats, standing")
        self.sql("INSERT INTO seats SELECT unnest(%s::text[]), %s", [seats, domain])
        self.sql("INSERT INTO standing VALUES (%s)", [standing])

    def expire(self, order_id: str, after_s=5):
        """Bring an order's expiry forward, so that no test waits for minutes."""
        update = "UPDATE orders SET expires_at = now() + %s * interval '1 s' WHERE id = %s"
        self.sql(update, [after_s, order_id])

    def interrupt(self, buyer, number: signal.Signals, **form):
        """Signal the worker of a reservation after its grant. Return its pid and its response."""
        blocked = (
            "SELECT application_name FROM pg_stat_activity WHERE %s = ANY(pg_blocking_pids(pid))"
        )
        with psycopg.connect(self.database_url) as blocker:
            blocker.execute("SELECT FROM seats FOR UPDATE; SELECT FROM standing FOR UPDATE")
            response = self.threads.submit(asyncio.run, buyer.send("POST", "/cart", **form))
            (pid,) = poll(lambda: self.sql(blocked, [blocker.info.backend_pid]).fetchone())
            os.kill(int(pid), number)
        return int(pid), response


def post(buyer, path, **form):
    return asyncio.run(buyer.send("POST", path, **form))[1]


def reaches(buyer, state):
    return poll(lambda: it if (it := post(buyer, "/visit")).get("state") == state else None)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="the ticketing binary")
    parser.add_argument("--port", type=int, default=8000, help="the shop's HTTP port")
    arguments = parser.parse_args()
    with suppress(KeyboardInterrupt), ExitStack() as cleanup:
        shop = Shop(cleanup, arguments.binary, arguments.port)
        print(f"shop      {shop.url}\ndatabase  {shop.database_url}")
        print(f"cluster   {shop.dir}/cluster\ngateway   pid {shop.gateway.pid}")
        leader = shop.leader()
        for slot, node in enumerate(shop.nodes):
            role = "leader" if slot == leader else "follower"
            print(f"{role:<9} pid {node.pid}, dashboard {shop.dashboards[slot]}")
        print("Press Ctrl-C to stop and delete everything.", flush=True)
        cleanup.callback(print, "Stopping…", flush=True)
        subprocess.run(["tail", "-f", shop.dir / "shop.log"])


if __name__ == "__main__":
    try:
        main()
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"error: {error}")
