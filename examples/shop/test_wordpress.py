"""Debian's WordPress behind the shipped nginx-wordpress.conf, in a paused room."""

import getpass
import os
import shutil
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from urllib.parse import urljoin

from services import TIMEOUT_S, Services, daemon, free_ports, poll, run

JSON, FORM = "application/json", "application/x-www-form-urlencoded"
JSON_HOOK, FORM_HOOK = "/?wc-api=wc_stripe", "/wc-api/WC_Gateway_Paypal/"
PROVIDER = "127.0.0.2"
ORDER = "rest_route=/shop/order"
OPEN_REQUESTS_MAX = 10
CHALLENGE = "/.well-known/acme-challenge/a-B_1"
EXEMPT_PAGES = [
    "/checkout/order-received/7/?key=wc_order_aB1&utm_nooverride=1",
    "/checkout/order-pay/7/?pay_for_order=true&key=wc_order_aB1",
    "/my-account/view-order/7/",
    "/robots.txt",
]

CONFIG = """<?php
const DB_NAME = 'test', DB_USER = 'root', DB_PASSWORD = '', DB_HOST = 'localhost:{dir}/db.sock';
const WP_HOME = '{url}', WP_SITEURL = WP_HOME;
const WP_HTTP_BLOCK_EXTERNAL = true, DISABLE_WP_CRON = true;
$table_prefix = 'wp_';
function wp_mail() {{}}
require ABSPATH . 'wp-settings.php';
// Stands in for WooCommerce's checkout, which Debian does not have.
add_action('rest_api_init', fn () => register_rest_route('shop', 'order', [
    'methods' => 'GET, POST',
    'permission_callback' => '__return_true',
    'callback' => fn ($request) => 'ordered by ' . $request->get_header('Ticketing-Visitor'),
]));
// A slow page, which returns how many requests for it are running.
add_action('rest_api_init', fn () => register_rest_route('shop', 'slow', [
    'permission_callback' => '__return_true',
    'callback' => function () {{
        $marker = tempnam('{dir}', 'running');
        usleep(500000);
        $running = count(glob('{dir}/running*'));
        unlink($marker);
        return $running;
    }},
]));
"""
INSTALL = """const WP_INSTALLING = true;
require 'wp-load.php';
require 'wp-admin/includes/upgrade.php';
wp_install('Summer Tour', 'admin', 'admin@example.com', false);
$wp_rewrite->set_permalink_structure('/%postname%/');
$wp_rewrite->flush_rules(false);
"""


class WordPress(Services):
    def __init__(self, cleanup, binary):
        super().__init__(cleanup)
        (self.port,) = free_ports(1)
        self.url, root = f"http://127.0.0.1:{self.port}", self.dir / "wordpress"
        flags = ["--no-defaults", f"--datadir={self.dir}/db", f"--user={getpass.getuser()}"]
        run(["mariadb-install-db", *flags, "--auth-root-authentication-method=normal"])
        flags += [f"--socket={self.dir}/db.sock", "--skip-networking"]
        # mariadbd ignores SIGINT.
        cleanup.callback(self.spawn("mariadb", [daemon("mariadbd"), *flags]).kill)
        self.wait_for((self.dir / "db.sock").stat)
        # Debian's own wp-config.php would read /etc/wordpress.
        shutil.copytree("/usr/share/wordpress", root, ignore_dangling_symlinks=True)
        (root / "wp-config.php").write_text(CONFIG.format(dir=self.dir, url=self.url))
        run(["php", "-r", INSTALL], cwd=root)
        (root / CHALLENGE[1:]).parent.mkdir(parents=True)
        (root / CHALLENGE[1:]).write_text("proof")

        self.start_room(binary, "100/s")
        site = self.room_config("nginx-wordpress.conf")
        for old, new in {
            "listen 80": f"listen 127.0.0.1:{self.port}",
            "/usr/share/wordpress": str(root),
            "/run/php/php-fpm.sock": f"{self.dir}/php.sock",
            "#   ": "",
            "192.0.2.0/24": PROVIDER,
        }.items():
            assert old in site, old
            site = site.replace(old, new)
        self.start_php(2 * OPEN_REQUESTS_MAX)
        self.start_nginx(site)
        self.wait_for(lambda: self.request("GET", "/favicon.ico"))

    def request(self, method, target, body="", types=(), cookie="", source="127.0.0.1"):
        with closing(HTTPConnection("127.0.0.1", self.port, TIMEOUT_S, (source, 0))) as connection:
            connection.putrequest(method, target)
            headers = {"Cookie": cookie, "Content-Length": len(body), "Ticketing_Visitor": "forged"}
            for header in [*headers.items(), *(("Content-Type", it) for it in types)]:
                connection.putheader(*header)
            connection.endheaders(body.encode())
            response = connection.getresponse()
            response.text = response.read().decode()
            response.cookie = response.getheader("Set-Cookie", "").split(";")[0]
            # Only WordPress sends this header.
            response.ran_php = "api.w.org" in response.getheader("Link", "")
            return response


class WordPressTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.shop = WordPress(cls.enterClassContext(ExitStack()), os.environ["TEST_SERVER_BINARY"])
        cls.entry = cls.shop.request("GET", "/hello-world/")
        cls.issued = cls.shop.room("pause")["issued"]

    def test_a_visitor_takes_one_number_and_buys_during_the_pause(self):
        self.assertEqual((self.entry.status, self.issued), (200, 1))
        self.assertIn("no-store", self.entry.getheader("Cache-Control"))
        for target in ("/wp-json/shop/order", "/", "/index.php", JSON_HOOK):
            response = self.shop.request("POST", target, ORDER, [FORM], self.entry.cookie)
            self.assertEqual(response.text, '"ordered by 1"', target)

    def test_the_excess_requests_of_one_visitor_wait(self):
        def running(_):
            return self.shop.request("GET", "/wp-json/shop/slow", cookie=self.entry.cookie).text

        with ThreadPoolExecutor(90) as pool:
            peak = max(map(int, pool.map(running, range(90))))
        self.assertIn(peak, range(2, OPEN_REQUESTS_MAX + 1))

    def test_aborted_requests_keep_their_slots(self):
        peak = 0
        for _ in range(90):
            with closing(HTTPConnection("127.0.0.1", self.shop.port, TIMEOUT_S)) as connection:
                connection.request(
                    "GET", "/wp-json/shop/slow", headers={"Cookie": self.entry.cookie}
                )
                time.sleep(0.02)
            peak = max(peak, len(list(self.shop.dir.glob("running*"))))
        self.assertIn(peak, range(1, OPEN_REQUESTS_MAX + 1))

    def test_webhooks_and_assets_need_no_pass(self):
        self.assertTrue(self.shop.request("POST", JSON_HOOK, "{}", [JSON]).ran_php)
        self.assertTrue(self.shop.request("POST", FORM_HOOK, "a", [FORM], source=PROVIDER).ran_php)
        for path in ("/wp-admin/css/login.css", "/wp-content/themes/twentytwentythree/style.css"):
            self.assertEqual(self.shop.request("GET", path).status, 200)

    def test_placed_orders_and_challenges_need_no_pass(self):
        self.assertEqual(self.shop.request("GET", CHALLENGE).text, "proof")
        for page in [*EXEMPT_PAGES, f"{CHALLENGE}2"]:
            self.assertTrue(self.shop.request("GET", page).ran_php, page)
            self.assertNotIn("ordered by", self.shop.request("GET", page, ORDER, [FORM]).text)
            self.assertEqual(self.shop.request("POST", page, ORDER, [FORM]).status, 429, page)
            for suffix in (f"?{ORDER}", f"&{ORDER}", "&add-to-cart=1", "&wc-ajax=checkout"):
                self.assertEqual(self.shop.request("GET", page + suffix).status, 429, page)

    def test_no_exemption_opens_another_route(self):
        targets = [f"{JSON_HOOK}&{ORDER}", f"/?{ORDER}&wc-api=wc_stripe", FORM_HOOK]
        targets += [f"/wp-json/shop/order{JSON_HOOK}", f"{JSON_HOOK}%20{JSON}&{ORDER}"]
        paths = "/a.css /index.php/a.css /a.css/index.php /wp-content/a.css /a.css/ /wp-admin/"
        targets += [f"{it}?{ORDER}" for it in paths.split()]
        for method in ("GET", "POST", "OPTIONS"):
            for target in targets:
                for kind in (JSON, FORM):
                    response = self.shop.request(method, target, ORDER, [kind])
                    self.assertIn(response.status, (404, 405, 429), target)
                    self.assertFalse(response.ran_php, target)
        for types in ([JSON], [FORM], [JSON, FORM], [FORM, JSON], [f"{FORM}; {JSON}"], []):
            for body in (ORDER, '{"rest_route": "/shop/order"}'):
                self.assertNotIn(
                    "ordered by", self.shop.request("POST", JSON_HOOK, body, types).text
                )

    def test_invitations_and_the_health_check_get_through_the_front_controller(self):
        page = f"{self.shop.url}/wp-json/shop/order"
        (invitation,) = self.shop.room("invite", page)["invitations"]
        redirect = self.shop.request("GET", invitation["link"])
        self.assertEqual(urljoin(page, redirect.getheader("Location")), page)
        response = self.shop.request("GET", page, cookie=redirect.cookie)
        self.assertEqual(response.text, f'"ordered by {invitation["visitor"]}"')

        self.shop.room("set", f"--health-url={self.shop.url}", "--health-expect=Summer Tour")
        poll(lambda: (self.shop.room("status")["health"] or {}).get("passing") or None)


if __name__ == "__main__":
    unittest.main()
