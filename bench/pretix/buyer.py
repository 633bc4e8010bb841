"""A buyer's way through pretix, with the requests that a browser makes for pages and forms."""

import asyncio
import json
import random
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import IPv4Address

import aiohttp
import lxml.html
from yarl import URL

THINK_S = (1, 3)
RELOAD_S = (2, 8)
TIMEOUT_S = 30
# How long a buyer waits for a page that offers a ticket, and then tries to buy it.
PATIENCE_S = (60, 900)
CHECKOUT_PATIENCE_S = 300
# As in pretix's asynctask.js.
TASK_POLL_S = 0.25
TASK_TIMEOUT_S = 60
# pretix's messages for a failed form that do not report a fault.
NO_FAULT = re.compile("no longer available|cannot select more than")
REFUSED = "refused by a limit"
FIRST_BUYER_ADDRESS = IPv4Address("127.1.0.1")
SCRIPT_ADDRESS = IPv4Address("127.2.0.1")
SCRIPT_RELOAD_S = (0.5, 1.5)


@dataclass
class Page:
    url: URL
    text: str
    room_state: str | None


class Buyer:
    """Wants one ticket, from an address of its own. Times are Unix times, as in pretix's orders."""

    def __init__(self, number: int, seed: int, think_s=THINK_S, patience_s=PATIENCE_S):
        self.email, self._address = f"buyer-{number}@example.com", FIRST_BUYER_ADDRESS + number
        self._rng, self._think_s = random.Random(f"{seed}/{number}"), think_s
        self._patience_s, self._reload_s = self._rng.uniform(*patience_s), RELOAD_S
        # Called once, when the buyer gets a cart.
        self.abandons_cart: Callable[[], bool] = lambda: False
        # Whether the buyer keeps reloading while every ticket is in a cart.
        self.waits_for_carts = True
        self.errors: list[str] = []
        # Without the first page, for which the buyer may wait in nginx or in the room.
        self.latencies_s: list[float] = []
        self.arrived_at = self.cart_at = self.gave_up_at = None
        # Set from outside. After an error, a buyer learns of the order from its email.
        self.has_order = False
        self.has_abandoned_cart = self.has_lost_cart = self._is_in_shop = False

    async def visit(self, url: str):
        """Return once the buyer has an order, knows that no ticket is left, or has given up."""
        self.arrived_at = time.time()
        try:
            async with (
                browser(self._address) as self._browser,
                asyncio.timeout(self._patience_s) as patience,
            ):
                await self._buy(await self._wait_in_room(URL(url)), patience)
        except TimeoutError:
            self.gave_up_at = time.time()

    async def _wait_in_room(self, url: URL) -> Page:
        """Do as the waiting page's script does, if there is such a page."""
        page = await self._load(url)
        while page.room_state:
            if page.room_state == "called":
                page = await self._load(url)
                continue
            if page.room_state == "limited":
                self.errors.append(REFUSED)
                page = await self._reload(url)
                continue
            if page.room_state not in ("waiting", "suspended"):
                self.errors.append(f"room {page.room_state}")
            await asyncio.sleep(int(re.search(r'data-retry-ms="?(\d+)', page.text)[1]) / 1000)
            page = await self._load(url, headers={"Ticketing-Poll": "1"})
        return page

    async def _buy(self, page: Page, patience: asyncio.Timeout):
        self._is_in_shop, has_cart, deadline = True, False, patience.when()
        while not self.has_order and "/order/" not in page.url.path:
            assert not page.room_state, f"a buyer in the shop had to wait again at {page.url}"
            html = lxml.html.fromstring(page.text)
            forms = html.xpath("//form[contains(@action, 'checkout/start')]")
            if "/checkout/" in page.url.path:
                forms = html.xpath("//main//form[@method='post'][not(@action)]")
            self.has_lost_cart |= has_cart and not forms
            has_cart = bool(forms)
            if has_cart and not self.cart_at:
                self.cart_at, self.has_abandoned_cart = time.time(), self.abandons_cart()
                if self.has_abandoned_cart:
                    return
            forms = forms or html.xpath("//form[.//input[starts-with(@name, 'item_')]]")
            if not forms:
                assert re.search("FULLY BOOKED|Reserved", page.text), f"no form at {page.url}"
                if "FULLY BOOKED" in page.text or not self.waits_for_carts:
                    return
                patience.reschedule(deadline)
                page = await self._reload(page.url)
                continue
            if not has_cart:
                patience.reschedule(asyncio.get_running_loop().time() + CHECKOUT_PATIENCE_S)
            await asyncio.sleep(self._rng.uniform(*self._think_s))
            page = await self._submit(page.url.join(URL(forms[0].get("action", ""))), forms[0])

    async def _submit(self, url: URL, form: lxml.html.FormElement) -> Page:
        if form.method == "GET":
            return await self._load(url)
        data = dict(form.form_values())
        for name in form.xpath(".//input/@name"):
            if name == "email" or name.startswith("item_"):
                data[name] = self.email if name == "email" else "1"
        if "data-asynctask" not in form.attrib:
            return await self._load(url, data)

        page, check_url = (
            await self._load(url, data | {"ajax": "1"}, timeout_s=TASK_TIMEOUT_S),
            None,
        )
        # A repeated confirmation gets a page instead, because the cart is gone.
        while page.text.startswith("{"):
            task = json.loads(page.text)
            if task["ready"]:
                if not task["success"] and not NO_FAULT.search(task["message"]):
                    self.errors.append(task["message"])
                return await self._load(url.join(URL(task["redirect"])))
            check_url = check_url or url.join(URL(task["check_url"]))
            await asyncio.sleep(TASK_POLL_S)
            page = await self._load(check_url, timeout_s=None)
        return page

    async def _reload(self, url: URL) -> Page:
        await asyncio.sleep(self._rng.uniform(*self._reload_s))
        return await self._load(url)

    async def _load(self, url: URL, data=None, headers=None, timeout_s=TIMEOUT_S) -> Page:
        """Follow redirects, and reload after each error."""
        while True:
            method, began = "POST" if data else "GET", time.monotonic()
            try:
                options = {"data": data, "headers": headers, "allow_redirects": False}
                options["timeout"] = aiohttp.ClientTimeout(timeout_s)
                async with self._browser.request(method, url, **options) as response:
                    text = await response.text()
                if state := response.headers.get("Ticketing-Room"):
                    shown = re.search(r'data-state="(\w+)"', text)
                    assert state != "error", text
                    return Page(url, text, shown[1] if state == "waiting" else state)
                if response.ok:
                    self._record_latency(began)
                    if "Location" not in response.headers:
                        return Page(url, text, None)
                    url, data = url.join(URL(response.headers["Location"])), None
                    continue
                self.errors.append(REFUSED if response.status == 429 else f"HTTP {response.status}")
            except TimeoutError:
                self._record_latency(began)
                self.errors.append("timeout")
            except aiohttp.ClientError as error:
                self.errors.append(type(error).__name__)
            await asyncio.sleep(self._rng.uniform(*self._reload_s))

    def _record_latency(self, began: float):
        if self._is_in_shop:
            self.latencies_s.append(time.monotonic() - began)


class ScriptSession(Buyer):
    """One of a scalper's browsers. They share an address, never pause, and reload every second."""

    def __init__(self, number: int, seed: int):
        super().__init__(number, seed, think_s=(0, 0), patience_s=(PATIENCE_S[1],) * 2)
        self.email = f"script-{number}@example.com"
        self._address, self._reload_s = SCRIPT_ADDRESS, SCRIPT_RELOAD_S


def browser(address: IPv4Address | None = None) -> aiohttp.ClientSession:
    # By default, aiohttp refuses cookies from an IP address.
    cookies = aiohttp.CookieJar(unsafe=True, quote_cookie=False)
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(local_addr=address and (str(address), 0)),
        cookie_jar=cookies,
        headers={"Accept": "text/html"},
        timeout=aiohttp.ClientTimeout(TIMEOUT_S),
    )
