"""Runs pretix as its manual describes, and nginx in front of it."""

import itertools
import os
import sys
import time
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import psycopg2
import redis
from services import Services, daemon, free_ports, poll, run

# As in pretix's container image.
WEB_WORKERS = 2 * os.cpu_count()

SITE = """
{http}
server {{
    listen 127.0.0.1:{port} backlog=4096;
    {server}
    location / {{
        proxy_pass http://127.0.0.1:8345;
        proxy_set_header Host $http_host;
        proxy_set_header X-Forwarded-For $remote_addr;
        proxy_set_header X-Forwarded-Proto $scheme;
    }}
}}
"""
# nginx does not limit a request whose key is empty. A buyer gets a session with the first cart.
LIMIT_ZONES = """
map $cookie_pretix_session$uri $is_newcomer {{ {event} 1; }}
map $is_newcomer $newcomer_address {{ 1 $binary_remote_addr; }}
limit_req_status 429;
limit_req_zone $is_newcomer zone=newcomers:1m rate={rate_per_min}r/m;
limit_req_zone $newcomer_address zone=addresses:1m rate={share_per_min}r/m;
"""
# An address gets the share with which a room starts: 5 admissions at once, and then 1% of the rate.
# nginx's `burst` does not count the first request, and cannot grow with the queue as a room's does.
LIMITS = "limit_req zone=addresses burst=4 nodelay; limit_req zone=newcomers burst={burst};"
# `limit_req` delays as many newcomers as pretix can take before their requests time out.
BURST_S = 25

WIDGET = "w/0123456789abcdef"
PROTECTED = ["", "cart/add", "checkout/start", "redeem", "widget/product_list", "waitinglist"]
PROTECTED += [
    f"{it}{WIDGET}/cart/add" for it in ("", "order/", "answer/", "ticket/%0a", "stripe/x")
]
EXEMPT = ["order/ABCDW/0123456789abcdef/", "resend/", "stripe/webhook/", "theme.css"]
EXEMPT += ["answer/1/", "ical", "ical/1/", "waitinglist/remove"]


class Pretix(Services):
    """gunicorn, a Celery worker, PostgreSQL, Redis, and a mail server that discards everything."""

    def __init__(self, cleanup: ExitStack):
        redis_server, _ = daemon("redis-server"), daemon("nginx")
        super().__init__(cleanup)
        self.port, self.app_port, redis_port, mail_port = free_ports(4)
        self.url = f"http://127.0.0.1:{self.port}"
        self._slugs = (f"event-{number}" for number in itertools.count(1))
        self.start_database()
        self._database = cleanup.enter_context(closing(psycopg2.connect(self.database_url)))
        self._database.autocommit = True
        redis_url = f"redis://127.0.0.1:{redis_port}"
        self._broker = redis.from_url(f"{redis_url}/2")
        flags = ["--bind", "127.0.0.1", "--port", str(redis_port)]
        self.spawn("redis", [redis_server, *flags], cwd=self.dir)

        env = {
            "PATH": os.environ["PATH"],
            "DJANGO_SETTINGS_MODULE": "pretix.settings",
            # Ignore the configuration of any real pretix on this machine.
            "PRETIX_CONFIG_FILE": os.devnull,
            "PRETIX_PRETIX_URL": self.url,
            "PRETIX_PRETIX_DATADIR": self.dir,
            "PRETIX_DATABASE_BACKEND": "postgresql",
            "PRETIX_DATABASE_HOST": self.dir / "postgres",
            "PRETIX_DATABASE_NAME": "postgres",
            "PRETIX_DATABASE_USER": "shop",
            "PRETIX_MAIL_HOST": "127.0.0.1",
            "PRETIX_MAIL_PORT": str(mail_port),
            "PRETIX_REDIS_LOCATION": f"{redis_url}/0",
            "PRETIX_REDIS_SESSIONS": "true",
            "PRETIX_CELERY_BACKEND": f"{redis_url}/1",
            "PRETIX_CELERY_BROKER": f"{redis_url}/2",
        }
        self._options = {"env": env, "cwd": self.dir}
        run([sys.executable, "-m", "pretix", "migrate"], **self._options)
        for module, arguments in {
            "aiosmtpd": f"--nosetuid --class aiosmtpd.handlers.Sink --listen 127.0.0.1:{mail_port}",
            "celery": "--app pretix.celery_app worker",
            "gunicorn": f"pretix.wsgi --workers {WEB_WORKERS} --bind 127.0.0.1:{self.app_port}"
            " --no-control-socket",
        }.items():
            self.spawn(module, [sys.executable, "-m", module, *arguments.split()], **self._options)
        self.other_event = self.create_event(1)

    def create_event(self, tickets: int, cart_minutes=30) -> str:
        """Return the path of a new event, once pretix has worked off any earlier sale."""
        self.wait_for(lambda: status_of(self.app_port, "/healthcheck/") == 200 or None)
        # Apart from its routing tables, the broker has keys only for unfinished tasks.
        poll(lambda: all(it.startswith(b"_kombu") for it in self._broker.scan_iter()) or None)
        script, slug = Path(__file__).with_name("event.py"), next(self._slugs)
        run([sys.executable, script, slug, str(tickets), str(cart_minutes)], **self._options)
        return f"/acme/{slug}/"

    def orders(self, event: str) -> list[tuple[str, float]]:
        """Return each order's email address and Unix time, oldest first."""
        return self._select("email, date_part('epoch', datetime)", "order", event)

    def tickets_in_carts(self, event: str) -> int:
        return sum(it for (it,) in self._select("expires > now()", "cartposition", event))

    def _select(self, columns: str, model: str, event: str) -> list[tuple]:
        with self._database.cursor() as cursor:
            cursor.execute(
                f"SELECT {columns} FROM pretixbase_{model} WHERE event_id ="
                " (SELECT id FROM pretixbase_event WHERE slug = %s) ORDER BY datetime",
                [event.split("/")[2]],
            )
            return cursor.fetchall()


class Proxy(Services):
    """nginx for one sale. Call one of the `start` methods."""

    def __init__(self, cleanup: ExitStack, pretix: Pretix, event: str):
        super().__init__(cleanup)
        self.pretix, self.event, self.has_room = pretix, event, False

    def start(self, http="", server=""):
        site = SITE.format(http=http, server=server, port=self.pretix.port)
        self.start_nginx(site.replace(":8345", f":{self.pretix.app_port}"))
        self.wait_for(lambda: status_of(self.pretix.port, "/healthcheck/") == 200 or None)

    def start_with_limit(self, rate_per_min: int, capacity_per_min: int):
        rates = {"rate_per_min": rate_per_min, "share_per_min": max(1, round(rate_per_min / 100))}
        limits = LIMITS.format(burst=max(1, BURST_S * capacity_per_min // 60))
        self.start(LIMIT_ZONES.format(event=self.event, **rates), limits)

    def start_with_room(self, binary: str, rate_per_min: int):
        """Use the shipped configuration and a health check, and test which paths are protected."""
        self.has_room = True
        self.start_room(binary, f"{rate_per_min}/min")
        server = self.room_config("nginx-pretix.conf").replace("/acme/tour/", self.event)
        self.start(f"include {self.dir}/nginx-upstream.conf;", server)

        # A closed room issues no numbers, so these requests do not affect the sale.
        self.room("close")
        for path in PROTECTED + EXEMPT:
            status = status_of(self.pretix.port, self.event + path)
            assert (status == 429) == (path in PROTECTED), f"{self.event}{path} gave {status}"
        self.room("resume")
        url = self.pretix.url + self.event
        self.room("set", f"--health-url={url}", '--health-expect=name="item_')
        # A change reaches the gateway within a second.
        time.sleep(2)


def status_of(port: int, path: str) -> int:
    with closing(HTTPConnection("127.0.0.1", port, timeout=300)) as connection:
        connection.request("GET", path)
        return connection.getresponse().status
