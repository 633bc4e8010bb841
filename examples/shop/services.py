"""Runs PostgreSQL, a three-node cluster and other processes in a temporary directory."""

import atexit
import glob
import json
import os
import random
import re
import resource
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

NODES = 3
TIMEOUT_S = 60
PROXY_FILES = Path(__file__).resolve().parents[2] / "deploy/proxies/rooms"
# The room that those files name.
ROOM = "sale"

NGINX_CONFIG = """
daemon off;
master_process off;
pid nginx.pid;
events {{ worker_connections 16384; }}
http {{
    access_log off;
    client_body_temp_path tmp; fastcgi_temp_path tmp; proxy_temp_path tmp;
    scgi_temp_path tmp; uwsgi_temp_path tmp;
    {site}
}}
"""

FPM_CONFIG = """
[global]
error_log = {dir}/php-fpm.log
[shop]
listen = {dir}/php.sock
pm = static
pm.max_children = {workers}
php_value[memory_limit] = 32M
php_flag[log_errors] = on
"""

http = build_opener(ProxyHandler({}))
_port_claims = ExitStack()
atexit.register(_port_claims.close)


class Services:
    """Closing `cleanup` stops the processes and deletes their data."""

    def __init__(self, cleanup: ExitStack):
        self._cleanup = cleanup
        self._starting = {}
        for number in (signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, signal.default_int_handler)
        self.dir = Path(cleanup.enter_context(tempfile.TemporaryDirectory("", "shop-", "/var/tmp")))

    def leader(self) -> int | None:
        """Return the leader's slot."""
        for slot, url in enumerate(self.dashboards):
            with suppress(OSError), http.open(f"{url}/status", timeout=1) as response:
                members = json.load(response)["members"]
                if any(member["is_self"] and member["role"] == "leader" for member in members):
                    return slot
        return None

    def start_cluster(self, binary):
        cluster = self.dir / "cluster"
        client, peer, admin = free_ports(3 * NODES)[::NODES]
        ports = [f"--client-port={client}", f"--peer-port={peer}", f"--admin-port={admin}"]
        run([binary, "cluster", "init", "--dir", cluster, f"--nodes={NODES}", *ports])
        # Only a gateway credential can serve a room.
        run([binary, "credential", "add", "gateway", "--prefix", ROOM, "--dir", cluster])
        self.config = cluster / "client/client.toml"
        self.room_gateway_config = cluster / "client-gateway/client.toml"
        self.dashboards = [f"http://127.0.0.1:{admin + slot}" for slot in range(NODES)]
        self.nodes = [
            self.spawn(node.name, [binary, "serve", "--config", node / "ticketing.toml"])
            for node in sorted(cluster.glob("slot-*"))
        ]

    def start_gateway(self, binary, port, config: Path, *flags):
        command = [binary, "gateway", "--config", config, "--listen", f"127.0.0.1:{port}"]
        gateway = self.spawn(f"gateway-{port}", [*command, *flags])
        self.wait_for(lambda: http.open(f"http://127.0.0.1:{port}/readyz", timeout=1)).close()
        return gateway

    def start_room(self, binary, rate: str):
        """Start a cluster with a waiting room, and a gateway that serves it."""
        self.binary, (self.gateway_port, self.rooms_port) = binary, free_ports(2)
        self.start_cluster(binary)
        self.wait_for(self.leader)
        # All simulated buyers have the same address.
        self.room("create", "--rate", rate, "--exempt-network", "127.0.0.1")
        self.start_room_gateway()

    def start_room_gateway(self):
        flag = f"--rooms-listen=127.0.0.1:{self.rooms_port}"
        config = self.room_gateway_config
        self.gateway = self.start_gateway(self.binary, self.gateway_port, config, flag)

    def room(self, action: str, *flags: str) -> dict:
        command = [self.binary, "room", action, ROOM, *flags, "--dir", self.dir / "cluster"]
        return json.loads(subprocess.check_output([*command, "--json"]))

    def room_config(self, name: str) -> str:
        """Return a shipped nginx file, and write the files that it includes."""
        (reservations_port,) = free_ports(1)
        for file in PROXY_FILES.glob("nginx-*.conf"):
            text = file.read_text().replace(":8226", f":{self.rooms_port}")
            (self.dir / file.name).write_text(text.replace(":8227", f":{reservations_port}"))
        site = (PROXY_FILES / name).read_text().replace("/etc/ticketing-proxy", str(self.dir))
        # These shops listen only on loopback, and have no certificate. A real one keeps HTTPS.
        site = re.sub(r"(listen 443|ssl_certificate|access_log /var).*", "", site)
        return site.replace("nginx-room.conf;", 'nginx-room.conf; set $ticketing_needs_https "";')

    def start_nginx(self, site: str):
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
        (self.dir / "nginx.conf").write_text(NGINX_CONFIG.format(site=site))
        self.spawn("nginx", [daemon("nginx"), "-p", self.dir, "-c", "nginx.conf", "-e", "stderr"])

    def start_php(self, workers: int):
        """Start php-fpm, which listens on `php.sock`."""
        (self.dir / "fpm.conf").write_text(FPM_CONFIG.format(dir=self.dir, workers=workers))
        self.spawn("php-fpm", [daemon("php-fpm"), "-FR", "-y", self.dir / "fpm.conf"])
        self.wait_for((self.dir / "php.sock").stat)

    def start_database(self):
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
        self.spawn("postgres", command, **options)
        self.database_url = f"postgresql://shop@/postgres?host={data}"
        probe = [postgres_tool("pg_isready"), "--quiet", "--dbname", self.database_url]
        self.wait_for(lambda: subprocess.call(probe) == 0 or None)

    def spawn(self, name, command, **options):
        log = self.dir / f"{name}.log"
        with log.open("w") as out:
            # In its own session, the process misses Ctrl-C and is stopped in order instead.
            process = subprocess.Popen(
                command, stdout=out, stderr=out, start_new_session=True, **options
            )
        self._cleanup.callback(stop, process)
        self._starting[process] = log
        return process

    def wait_for(self, probe):
        def attempt():
            for process, log in self._starting.items():
                if process.poll() is not None:
                    sys.exit(f"{log.stem} failed to start:\n{log.read_text()}")
            with suppress(OSError):
                return probe()

        result = poll(attempt)
        self._starting.clear()
        return result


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


def daemon(name):
    found = shutil.which(name) or min(glob.glob(f"/usr/sbin/{name}*"), default=None)
    return found or sys.exit(f"error: {name} is missing; install Debian's {name}")


def free_ports(count):
    """Find consecutive ports below the range that outgoing connections use.

    A port looks free until its server starts, and during a restart. So this process claims the UDP
    port of the same number, and no later call in any process returns it again.
    """

    def attempt():
        first = random.randrange(20_000, 30_000)
        with suppress(OSError), ExitStack() as claims:
            for port in range(first, first + count):
                claim = claims.enter_context(socket.socket(type=socket.SOCK_DGRAM))
                claim.bind(("127.0.0.1", port))
                socket.create_server(("127.0.0.1", port)).close()
            _port_claims.push(claims.pop_all())
            return range(first, first + count)

    return poll(attempt)
