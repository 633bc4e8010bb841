"""Runs the shop, PostgreSQL and a three-node cluster in a temporary directory."""

import argparse
import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import psycopg
from services import Services, http
from store import SCHEMA

from ticketing_client import Config

WORKERS = 4
THREADS_PER_WORKER = 32
SEATS = [f"{row}-{number:02}" for row in "ABCDEFGH" for number in range(1, 13)]
STANDING = 20
PRICE = 40


class Shop(Services):
    def __init__(self, cleanup: ExitStack, binary: str, port: int):
        listener = cleanup.enter_context(socket.create_server(("127.0.0.1", port)))
        super().__init__(cleanup)
        self.url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        self.start_cluster(binary)
        self.start_database()
        self._create_event()
        self.wait_for(self.leader)
        self._start_workers(listener)

    def _create_event(self):
        domain = f"cluster:{Config.from_file(self.config).identity}"
        with psycopg.connect(self.database_url) as database:
            database.execute(SCHEMA)
            database.execute("INSERT INTO event VALUES (%s, %s)", [PRICE, domain])
            database.execute("INSERT INTO seats SELECT unnest(%s::text[])", [SEATS])
            database.execute("INSERT INTO standing VALUES (%s)", [STANDING])

    def _start_workers(self, listener):
        command = [sys.executable, "-m", "gunicorn", "app:from_environment()"]
        command += [
            f"--bind=fd://{listener.fileno()}",
            f"--workers={WORKERS}",
            f"--threads={THREADS_PER_WORKER}",
            "--no-control-socket",
        ]
        env = os.environ | {"DATABASE_URL": self.database_url, "TICKETING_CONFIG": self.config}
        self.spawn(
            "shop", command, cwd=Path(__file__).parent, env=env, pass_fds=[listener.fileno()]
        )
        self.wait_for(lambda: http.open(f"{self.url}/seats", timeout=1)).close()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="the ticketing binary")
    parser.add_argument("--port", type=int, default=8000, help="the shop's HTTP port")
    arguments = parser.parse_args()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)

    with suppress(KeyboardInterrupt), ExitStack() as cleanup:
        shop = Shop(cleanup, arguments.binary, arguments.port)
        print(f"shop      {shop.url}\ndatabase  {shop.database_url}")
        leader = shop.leader()
        for slot, node in enumerate(shop.nodes):
            role = "leader" if slot == leader else "follower"
            print(f"{role:<9} pid {node.pid}, dashboard {shop.dashboards[slot]}")
        print("Press Ctrl-C to stop and delete everything.", flush=True)
        subprocess.run(["tail", "-f", shop.dir / "shop.log"])


if __name__ == "__main__":
    try:
        main()
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"error: {error}")
