"""Sells out with the PHP README's recipe, behind nginx, while a gateway and the leader die."""

import os
import re
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urlencode

import psycopg
from launch import SEATS
from services import TIMEOUT_S, Services, free_ports, http, poll, run

from ticketing_client import Client, Config, HeldError, TicketingError

BUYERS = 8
PACKAGE = Path(__file__).resolve().parents[2] / "clients/php"

NGINX_SITE = """
server {{
    listen 127.0.0.1:{port};
    location /ready {{ return 204; }}
    location / {{
        fastcgi_pass unix:{dir}/php.sock;
        fastcgi_param REQUEST_METHOD $request_method;
        fastcgi_param CONTENT_TYPE $content_type;
        fastcgi_param CONTENT_LENGTH $content_length;
        fastcgi_param SCRIPT_FILENAME "{package}/tests/scripts/shop.php";
        fastcgi_param RECIPE {dir}/recipe.php;
        fastcgi_param GATEWAYS {gateways};
        fastcgi_param DATABASE "pgsql:host={dir}/postgres;dbname=postgres;user=shop";
    }}
}}
"""


class PhpShop(Services):
    def __init__(self, cleanup, binary):
        super().__init__(cleanup)
        self.start_cluster(binary)
        self.start_database()
        self.wait_for(self.leader)
        port, *ports = free_ports(3)
        self.url, *urls = (f"http://127.0.0.1:{it}" for it in (port, *ports))
        self.gateways = [self.start_gateway(binary, port, self.config) for port in ports]
        self._start_shop(port=port, gateways=",".join(urls))
        self.wait_for(lambda: http.open(f"{self.url}/ready", timeout=1)).close()

    def _start_shop(self, **values):
        run(["make", "-C", PACKAGE, "vendor/autoload.php"])
        readme = (PACKAGE / "README.md").read_text()
        recipe = re.search("## Transactions.*?```php\n(.*?)```", readme, re.DOTALL)[1]
        (self.dir / "recipe.php").write_text(recipe)
        self.start_php(BUYERS + 1)
        self.start_nginx(NGINX_SITE.format(dir=self.dir, package=PACKAGE, **values))


class PhpSaleTest(unittest.TestCase):
    def setUp(self):
        cleanup = ExitStack()
        self.addCleanup(cleanup.close)
        self.pool = cleanup.enter_context(ThreadPoolExecutor(BUYERS))
        self.shop = PhpShop(cleanup, os.environ["TEST_SERVER_BINARY"])
        self.locks = cleanup.enter_context(Client(Config.from_file(self.shop.config)))
        self.database = cleanup.enter_context(
            psycopg.connect(self.shop.database_url, autocommit=True)
        )
        self.database.execute(
            "CREATE TABLE seats (seat text, domain text, fence bigint, buyer varchar(20))"
        )
        self.database.execute(
            "INSERT INTO seats SELECT unnest(%s::text[]), %s, 0",
            [SEATS, f"cluster:{self.locks.config.identity}"],
        )
        self.confirmed = []

    def test_sale(self):
        self.check_failed_requests_release(SEATS[0])
        self.check_lock_survives_its_gateway(SEATS[0])

        # Half of the buyers are certain to be waiting when the leader dies. The others keep buying.
        key = f"seat/{SEATS[5]}"
        with self.locks.acquire(key, lease=60, wait=30):
            load = [self.pool.submit(self.buy_everything, number) for number in range(BUYERS)]
            poll(lambda: waiters(self.locks, key) >= BUYERS // 2 or None)
            self.shop.nodes[poll(self.shop.leader)].kill()
            sold_at_kill = len(self.confirmed)
        statuses = [status for buyer in load for status in buyer.result()]
        self.assertEqual(set(statuses), {201, 409}, (self.shop.dir / "nginx.log").read_text())
        self.assertCountEqual(
            self.confirmed, self.database.execute("SELECT seat, buyer FROM seats")
        )
        print(f"{len(statuses)} orders; leader killed with {sold_at_kill} of {len(SEATS)} sold")

    def check_failed_requests_release(self, seat):
        for crash, status in (("exit", 200), ("exception", 500), ("memory", 500)):
            self.assertEqual(self.order("ada", seat, crash=crash), status)
            self.locks.acquire(f"seat/{seat}", lease=30, wait=30).release()
        self.assertEqual(self.order("a name that is too long for its column", seat), 500)
        self.assertEqual(self.database.execute("SELECT max(fence) FROM seats").fetchone(), (0,))

    def check_lock_survives_its_gateway(self, seat):
        with psycopg.connect(self.shop.database_url) as blocker:
            blocker.execute("SELECT FROM seats WHERE seat = %s FOR UPDATE", [seat])
            order = self.pool.submit(self.order, "ada", seat)
            poll(
                lambda: self.database.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchone()
            )
            self.shop.gateways[0].kill()
            self.shop.gateways[0].wait()
            self.assertRaises(HeldError, self.locks.acquire, f"seat/{seat}", lease=30)
        # A lock that was not released would still be held.
        self.assertEqual(order.result(), 201)
        self.locks.acquire(f"seat/{seat}", lease=30).release()

    def buy_everything(self, number):
        return [self.order(f"buyer-{number}", seat) for seat in sorted(SEATS, reverse=number % 2)]

    def order(self, buyer, seat, **fields):
        form = urlencode({"buyer": buyer, "seat": seat, **fields}).encode()
        try:
            response = http.open(self.shop.url, form, 2 * TIMEOUT_S)
        except HTTPError as error:
            response = error
        with response:
            if response.status == 201:
                self.confirmed.append((seat, buyer))
            return response.status


def waiters(locks, key):
    """Count the waiters of a held key by joining its queue briefly."""
    ahead = []
    with suppress(TicketingError):
        locks.acquire(key, lease=1, wait=0.05, on_queued=lambda it: ahead.append(it.ahead))
    return sum(ahead)


if __name__ == "__main__":
    unittest.main()
