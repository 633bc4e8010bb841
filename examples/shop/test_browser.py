"""Buys tickets in Chromium, on a phone's screen. `SCREENSHOTS=DIR` saves each step."""

import base64
import json
import os
import unittest
from contextlib import ExitStack
from pathlib import Path
from urllib.request import Request

from crowd import Buyer
from launch import SEATS, Shop
from room import KEY
from services import TIMEOUT_S, free_ports, http, poll
from test_sale import BINARY, post, reaches

from ticketing_client import Client, Config

WIDTH = 360


class BrowserTest(unittest.TestCase):
    def setUp(self):
        cleanup = ExitStack()
        self.addCleanup(cleanup.close)
        self.shop = Shop(cleanup, BINARY)
        self.locks = cleanup.enter_context(Client(Config.from_file(self.shop.config)))
        (port,) = free_ports(1)
        self.shop.spawn("chromedriver", ["chromedriver", f"--port={port}"])
        self.url = f"http://127.0.0.1:{port}"
        self.shop.wait_for(lambda: self.call("GET", "/status"))
        flags = ["--headless", "--disable-background-networking", "--disable-component-update"]
        options = {
            "args": flags + ["--no-sandbox"] * (os.geteuid() == 0),
            "mobileEmulation": {"deviceMetrics": {"width": WIDTH, "height": 640, "touch": False}},
        }
        wanted = {"alwaysMatch": {"goog:chromeOptions": options}}
        self.url += "/session/" + self.call("POST", "/session", capabilities=wanted)["sessionId"]
        cleanup.callback(self.call, "DELETE", "")

    def test_wait_choose_pay_and_sold_out(self):
        self.shop.restock(SEATS, 2)
        # A lock handoff gives the leader a grant rate, from which it estimates the wait.
        self.locks.acquire(KEY, lease=1).detach()
        with self.locks.acquire(KEY, lease=250, wait=TIMEOUT_S):
            ahead = Buyer(self.shop.port)
            post(ahead, "/visit")
            self.call("POST", "/url", url=self.shop.url)
            # The other buyers poll too, or they would leave the queue.
            self.sees("1 ahead of you", ahead)
            behind = Buyer(self.shop.port)
            post(behind, "/visit")
            self.call("POST", "/refresh")
            self.sees("1 ahead of you", ahead, behind)
            self.sees("Estimated wait")
        self.sees("Choose your tickets")
        self.click("#seats button")
        self.sees("Choose 1 to 4")
        self.click("label:has(#C-05)", "label:has(#C-06)")
        self.sees("Or stand (2 left)")
        self.click("#seats button")
        self.sees("holding C-05, C-06 for 10 min")
        self.click("[value=pay]", "[value=pay]")
        self.sees("You bought C-05, C-06")

        post(behind, "/leave")
        post(ahead, "/leave")
        self.shop.restock([], 2)
        self.call("DELETE", "/cookie")
        self.call("POST", "/refresh")
        self.sees("Choose your tickets")
        self.click("option:last-child", "#standing button")
        self.sees("holding 2")
        self.click("[data-states~=cart] [value=leave]")
        self.sees("You have left")
        reaches(ahead, "choosing")
        post(ahead, "/cart", standing=2)
        self.click("[value=visit]")
        self.sees("in other buyers' carts")
        post(ahead, "/pay")
        self.sees("Sold out")

    def sees(self, text, *others):
        def page():
            for buyer in others:
                post(buyer, "/visit")
            return " ".join(self.script("document.body.innerText").split())

        poll(lambda: text in page() or None)
        self.assertEqual(self.script("document.documentElement.scrollWidth"), WIDTH)
        if directory := os.environ.get("SCREENSHOTS"):
            Path(directory, f"{text}.png").write_bytes(
                base64.b64decode(self.call("GET", "/screenshot"))
            )

    def click(self, *selectors):
        for selector in selectors:
            (element,) = self.call(
                "POST", "/element", using="css selector", value=selector
            ).values()
            self.call("POST", f"/element/{element}/click")

    def script(self, expression):
        return self.call("POST", "/execute/sync", script=f"return {expression}", args=[])

    def call(self, method, path, **body):
        data = json.dumps(body).encode() if method == "POST" else None
        with http.open(Request(self.url + path, data, method=method), timeout=TIMEOUT_S) as reply:
            return json.load(reply)["value"]


if __name__ == "__main__":
    unittest.main()
