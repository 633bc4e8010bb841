"""Runs the shop, PostgreSQL and a three-node cluster in a temporary directory."""

import argparse
import glob
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import psycopg

from ticketing_client import Config

NODES = 3
WORKERS = 4
THREADS_PER_WORKER = 32
TIMEOUT_S = 60
SEATS = [f"{row}-{number:02}" for row in "ABCDEFGH" for number in range(1, 13)]
SCHEMA = """
CREATE TABLE seats (
    seat   text   PRIMARY KEY,
    buyer  text,
    domain text   NOT NULL,
    fence  bigint NOT NULL DEFAULT 0
)
"""

http = build_opener(ProxyHandler({}))


class Shop:
    """Starts every process. Closing `cleanup` stops them and deletes their data."""

    def __init__(self, cleanup: ExitStack, binary: str, port: int):
        self._cleanup = cleanup
        self._starting = {}
        listener = cleanup.enter_context(socket.create_server(("127.0.0.1", port)))
        self.url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        self.dir = Path(cleanup.enter_context(tempfile.TemporaryDirectory("", "shop-", "/var/tmp")))
        self._start_cluster(binary)
        self._start_database()
        self._await(self.leader)
        self._start_workers(listener)

    def leader(self) -> int | None:
        """Return the leader's slot."""
        for slot, url in enumerate(self.dashboards):
            with suppress(OSError), http.open(f"{url}/status", timeout=1) as response:
                members = json.load(response)["members"]
                if any(member["is_self"] and member["role"] == "leader" for member in members):
                    return slot
        return None

    def _start_cluster(self, binary):
        cluster = self.dir / "cluster"
        client, peer, admin = free_ports(3 * NODES)[::NODES]
        ports = [f"--client-port={client}", f"--peer-port={peer}", f"--admin-port={admin}"]
        run([binary, "cluster", "init", "--dir", cluster, f"--nodes={NODES}", *ports])
        self.config = cluster / "client/client.toml"
        self.dashboards = [f"http://127.0.0.1:{admin + slot}" for slot in range(NODES)]
        self.nodes = [
            self._spawn(node.name, [binary, "serve", "--config", node / "ticketing.toml"])
            for node in sorted(cluster.glob("slot-*"))
        ]

    def _start_database(self):
        data = self.dir / "postgres"
        data.mkdir()
        options = {"cwd": data}
        if os.geteuid() == 0:
            # PostgreSQL refuses to run as root.
            options["user"] = "nobody"
            self.dir.chmod(0o711)
            shutil.chown(data, "nobody")
        run([postgres_tool("initdb"), "--no-sync", "-Atrust", "-Ushop", "-EUTF8", data], **options)
        command = [postgres_tool("postgres"), "-D", data, "-k", data, "--listen_addresses="]
        self._spawn("postgres", command, **options)
        self.database_url = f"postgresql://shop@/postgres?host={data}"
        with self._await(lambda: psycopg.connect(self.database_url)) as database:
            database.execute(SCHEMA)
            database.execute(
                "INSERT INTO seats (seat, domain) SELECT unnest(%s::text[]), %s",
                [SEATS, Config.from_file(self.config).domain],
            )

    def _start_workers(self, listener):
        command = [sys.executable, "-m", "gunicorn", "app:app", f"--bind=fd://{listener.fileno()}"]
        command += [
            f"--workers={WORKERS}",
            f"--threads={THREADS_PER_WORKER}",
            "--no-control-socket",
        ]
        env = os.environ | {"DATABASE_URL": self.database_url, "TICKETING_CONFIG": self.config}
        self._spawn(
            "shop", command, cwd=Path(__file__).parent, env=env, pass_fds=[listener.fileno()]
        )
        self._await(lambda: http.open(f"{self.url}/seats", timeout=1)).close()

    def _spawn(self, name, command, **options):
        log = self.dir / f"{name}.log"
        with log.open("w") as out:
            # In its own session, the process misses Ctrl-C and is stopped in order instead.
            process = subprocess.Popen(
                command, stdout=out, stderr=out, start_new_session=True, **options
            )
        self._cleanup.callback(stop, process)
        self._starting[process] = log
        return process

    def _await(self, probe):
        def attempt():
            for process, log in self._starting.items():
                if process.poll() is not None:
                    sys.exit(f"{log.stem} failed to start:\n{log.read_text()}")
            with suppress(OSError, psycopg.OperationalError):
                return probe()

        return poll(attempt)


def poll(probe):
    """Return the first result of `probe` that is not None."""
    deadline = time.monotonic() + TIMEOUT_S
    while (result := probe()) is None:
        if time.monotonic() > deadline:
            raise TimeoutError(f"no progress within {TIMEOUT_S} s")
        time.sleep(0.02)
    return result


def run(command, **options):
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, **options)


def stop(process):
    process.send_signal(signal.SIGINT)
    try:
        process.wait(5)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def postgres_tool(name):
    found = shutil.which(name) or max(glob.glob(f"/usr/lib/postgresql/*/bin/{name}"), default=None)
    return found or sys.exit(f"error: {name} is missing; install Debian's postgresql")


def free_ports(count):
    """Find consecutive ports below the range that outgoing connections use."""

    def attempt():
        first = random.randrange(20_000, 30_000)
        with suppress(OSError):
            for port in range(first, first + count):
                socket.create_server(("127.0.0.1", port)).close()
            return range(first, first + count)

    return poll(attempt)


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
