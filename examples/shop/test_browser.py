"""Buys tickets in Chromium, on a phone's screen. `SCREENSHOTS=DIR` saves each step."""

import base64
import json
import os
import unittest
from contextlib import ExitStack
from pathlib import Path
from urllib.request import Request

from crowd import Buyer
from launch import SEATS, Shop, post, reaches
from services import TIMEOUT_S, free_ports, http, poll
from test_sale import BINARY

WIDTH = 360


class BrowserTest(unittest.TestCase):
    def setUp(self):
        cleanup = ExitStack()
        self.addCleanup(cleanup.close)
        self.shop = Shop(cleanup, BINARY)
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
        self.shop.room("pause")
        self.call("POST", "/url", url=self.shop.url)
        self.sees("The queue is paused")
        self.shop.room("resume")
        self.sees("Choose your tickets")
        self.click("#seats button")
        self.sees("Choose 1 to 4")
        self.click("label:has(#C-05)", "label:has(#C-06)")
        self.sees("Or stand (2 left)")
        self.click("#seats button")
        self.sees("holding C-05, C-06 for 10 min")
        self.click("[value=pay]", "[value=pay]")
        self.sees("You bought C-05, C-06")

        self.shop.restock([], 2)
        self.call("DELETE", "/cookie")
        self.call("POST", "/refresh")
        self.sees("Choose your tickets")
        self.click("option:last-child", "#standing button")
        self.sees("holding 2")
        self.click("[data-states~=cart] [value=cancel]")
        self.sees("Choose your tickets")
        rival = Buyer(self.shop.port)
        reaches(rival, "choosing")
        post(rival, "/cart", standing=2)
        self.sees("in other buyers' carts")
        post(rival, "/pay")
        self.sees("Sold out")
        # Without its pass, the page's next request gets the room's response.
        self.call("DELETE", "/cookie")
        self.script("document.querySelector('[value=cancel]').click()")
        self.sees("The queue is closed")

    def sees(self, text):
        def page():
            return " ".join(self.script("document.body?.innerText ?? ''").split())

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
