"""Runs the same sale with and without Ticketing. `docs/guide/patterns.md` has the method."""

import argparse
import asyncio
import os
import platform
import re
import signal
import time
from contextlib import ExitStack, nullcontext
from pathlib import Path
from statistics import quantiles
from types import SimpleNamespace

from app import Payments, create_app
from crowd import Buyer, Crowd
from launch import APP, SEATS, Shop, reaches
from store import Store

DOCS = Path(__file__).resolve().parents[2] / "docs"
BUYERS = 5000
TICKETS = 500
ALONE = "bench:database_alone()"
# The application, the arrivals per second, and the seconds for which a payment occupies a worker.
SHOPS = {
    "100/s, database alone": (ALONE, 100, 1),
    "100/s, Ticketing": (APP, 100, 1),
    "500/s, database alone": (ALONE, 500, 1),
    "500/s, Ticketing": (APP, 500, 1),
    "500/s, database alone, instant payment": (ALONE, 500, 0),
}


def database_alone():
    """The same application, without locks or a waiting room."""
    locks = SimpleNamespace(acquire=lambda *_, **__: nullcontext())
    return create_app(Store(os.environ["DATABASE_URL"]), locks, Payments(), lambda: None)


def measure(binary: str, name: str, seed: int):
    """Return the figures of one sale, and the arrival numbers of the buyers who got tickets."""
    app, arrivals_per_s, payment_s = SHOPS[name]
    with ExitStack() as cleanup:
        shop = Shop(cleanup, binary, app=app, payment_s=payment_s, has_room=app == APP)
        standing_ms = stall_ms(shop, standing=1)
        seat_ms = stall_ms(shop, seat=SEATS[0]) if app == APP else None
        shop.restock([], TICKETS)
        crowd = Crowd(shop.port, BUYERS, seed)
        asyncio.run(crowd.run(shop.expire, arrivals_per_s))
    buyers = crowd.buyers
    assert sum(buyer.tickets for buyer in buyers) == TICKETS
    sold_at = max(buyer.ended_at for buyer in buyers if buyer.tickets)
    page_ms = quantiles([1000 * s for sent_at, s in crowd.probes if sent_at < sold_at], n=100)
    figures = {
        "buyers who saw an error": sum(buyer.errors > 0 for buyer in buyers),
        "buyers with a request slower than 10 s": sum(buyer.slowest_s > 10 for buyer in buyers),
        "tickets to the earliest buyers, %": 100 * crowd.fair_share(),
        "unrelated page p50, ms": page_ms[49],
        "unrelated page p99, ms": page_ms[98],
        "last sale, s": sold_at - crowd.began_at,
        "last answer, s": max(buyer.ended_at for buyer in buyers) - crowd.began_at,
        "requests that the shop served": sum(buyer.served for buyer in buyers),
        "next reservation after a killed worker, ms": standing_ms,
        "the same for a fenced seat, ms": seat_ms,
    }
    print(f"{name}: {', '.join(f'{row} {number(it)}' for row, it in figures.items())}", flush=True)
    return figures, [index for index, buyer in enumerate(buyers) if buyer.tickets]


def stall_ms(shop: Shop, **form) -> float:
    """Kill a worker during a reservation, and time another buyer's request for the same stock."""
    victim, rival = Buyer(shop.port), Buyer(shop.port)
    for buyer in (victim, rival):
        reaches(buyer, "choosing")
    shop.interrupt(victim, signal.SIGKILL, **form)
    began = time.monotonic()
    assert asyncio.run(rival.insist("/cart", **form))["state"] == "cart"
    return 1000 * (time.monotonic() - began)


def number(value) -> str:
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 100 or isinstance(value, int) else f"{value:.1f}"


def table(runs: dict) -> str:
    lines = [f"| | {' | '.join(runs)} |", "|---|" + "--:|" * len(runs)]
    for row in next(iter(runs.values()))[0][0]:
        cells = []
        for rounds in runs.values():
            values = [figures[row] for figures, _ in rounds]
            low, high = ("-" if None in values else number(f(values)) for f in (min, max))
            cells.append(low if low == high else f"{low} to {high}")
        lines.append(f"| {row} | {' | '.join(cells)} |")
    return "\n".join(lines)


def picture(runs: dict) -> str:
    """Draw the first round: who got tickets, and how long the unrelated page took."""
    share, p99 = "tickets to the earliest buyers, %", "unrelated page p99, ms"
    shown = {name: rounds[0] for name, rounds in runs.items() if SHOPS[name][2]}
    slowest_ms = max(figures[p99] for figures, _ in shown.values())
    last = 1 + max(winners[-1] for _, winners in shown.values())
    svg = [
        '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 800 330" font-family="sans-serif"'
        ' font-size="14" fill="#1c2033"><rect width="800" height="330" rx="8" fill="white"/>',
        f'<g font-weight="bold"><text x="20" y="28">Who got the {TICKETS} tickets?</text>'
        '<text x="580" y="28">Unrelated page, p99</text></g><text x="20" y="316">first arrival'
        f'</text><text x="540" y="316" text-anchor="end">arrival {last:,} of {BUYERS:,}</text>',
    ]
    for y, (name, (figures, winners)) in zip((66, 126, 210, 270), shown.items(), strict=True):
        color = "#4048c0" if SHOPS[name][0] == APP else "#c2410c"
        ticks = "".join(f"M{20 + 520 * (index + 0.5) / last:.1f} {y}v28" for index in winners)
        svg += [
            f'<text x="20" y="{y - 7}">{name.replace("/s", " arrivals/s")}:'
            f" {number(figures[share])}% to the earliest buyers</text>",
            f'<path d="M20 {y}h520v28H20z" fill="#eef0f5"/><path d="{ticks}" stroke="{color}"/>',
            f'<text x="580" y="{y - 7}">{figures[p99] / 1000:.1f} s</text>',
            f'<path d="M580 {y}h{200 * figures[p99] / slowest_ms:.1f}v28H580z" fill="{color}"/>',
        ]
    return "\n".join([*svg, "</svg>\n"])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="the ticketing binary")
    parser.add_argument("--rounds", type=int, default=2, choices=range(1, 100), metavar="N")
    parser.add_argument("--publish", action="store_true", help="update the guide and its picture")
    arguments = parser.parse_args()
    runs = {name: [] for name in SHOPS}
    for seed in range(arguments.rounds):
        for name in SHOPS:
            runs[name].append(measure(arguments.binary, name, seed))
    cpu = re.search("model name.*: (.*)|$", Path("/proc/cpuinfo").read_text())[1]
    report = f"{table(runs)}\n\nRounds: {arguments.rounds}. Measured on one machine:\n"
    report += f"{os.cpu_count()} cores, {cpu or platform.machine()}, Linux {platform.release()}.\n"
    print(report)
    if arguments.publish:
        guide = DOCS / "guide/patterns.md"
        section = "(?s)(?<=<!-- generated: shop -->\n).*?(?=<!-- end -->)"
        image = "![Who got the tickets, and an unrelated page's latency](../images/shop.svg)"
        guide.write_text(re.sub(section, f"{image}\n\n{report}", guide.read_text()))
        (DOCS / "images/shop.svg").write_text(picture(runs))


if __name__ == "__main__":
    main()
