"""Sells tickets with pretix: alone, behind nginx's limits, and behind a waiting room."""

import argparse
import asyncio
import os
import platform
import re
import subprocess
import sys
from contextlib import ExitStack
from importlib.metadata import version
from pathlib import Path
from statistics import median_high

from sale import ABANDONED_CARTS, REHEARSAL_ORDERS, Result, Sale, rehearse, sell
from stack import Pretix, Proxy

ROOT = Path(__file__).resolve().parents[2]
ALONE, LIMITED, ROOM = SETUPS = ("alone", "nginx", "room")
TITLES = {ALONE: "pretix alone", LIMITED: "nginx's limit", ROOM: "waiting room"}
# Too high a rate does harm only once buyers pile up in the shop, so that sale has more tickets. Its
# checkouts are slower, so its carts last longer.
SALES = {
    "right": Sale("the right rate", 3_000, 100, cart_minutes=2, rate_factor=1, setups=SETUPS),
    "high": Sale("3 times the rate", 1_000, 400, cart_minutes=5, rate_factor=3, setups=SETUPS[1:]),
}
# Buyers who are already in the shop race for each expired cart, and for the last few tickets.
OUT_OF_TURN_SHARE_MAX = 0.02

# Each field's label and decimals.
ROWS = {
    "sold": ("tickets sold", 0),
    "sold_out_s": ("sold out after, s", 0),
    "earliest_percent": ("orders from the first buyers in line, %", 0),
    "sold_to_script": ("tickets sold to the script", 0),
    "buyers_with_error": ("buyers who saw an error", 0),
    "buyers_refused": ("buyers who were refused, and had to reload", 0),
    "gave_up": ("buyers who gave up before the sale ended", 0),
    "lost_cart": ("buyers whose cart expired during the checkout", 0),
    "order_p50_s": ("from arrival to order p50, s", 0),
    "latency_p50_s": ("response time in the shop p50, s", 1),
    "latency_p99_s": ("response time in the shop p99, s", 1),
    "other_event_p50_s": ("another event's page p50, s", 1),
}
README_ROWS = (
    "sold",
    "sold_out_s",
    "earliest_percent",
    "sold_to_script",
    "buyers_with_error",
    "buyers_refused",
    "latency_p50_s",
)

# The rounds of each setup in each sale.
Results = dict[Sale, dict[str, list[Result]]]


def main():
    arguments = parse_arguments()
    results: Results = {
        sale: columns
        for sale in map(SALES.get, arguments.sales)
        if (columns := {it: [] for it in sale.setups if it in arguments.only})
    }
    if not results:
        sys.exit("error: --sales and --only select nothing; only the sale `right` runs `alone`")
    rates = []
    with ExitStack() as cleanup:
        print("Starting pretix. Its database migrations take a few minutes.", flush=True)
        pretix = Pretix(cleanup)
        # The first requests of each worker load modules and templates.
        find_rate(pretix)
        for seed in range(arguments.rounds):
            rates.append(arguments.rate or find_rate(pretix))
            for sale, columns in results.items():
                # pretix's database grows, so no setup should always run last.
                setups, first = list(columns), seed % len(columns)
                for setup in setups[first:] + setups[:first]:
                    print(f"round {seed + 1}, {rates[-1]}/min, {sale.title}, {setup}", flush=True)
                    result = measure(arguments.binary, pretix, sale, setup, rates[-1], seed)
                    print(f"  {result}", flush=True)
                    columns[setup].append(result)

    report = "\n".join([*(table(*it) for it in results.items()), stamp(rates)])
    print(report)
    if arguments.publish:
        publish("docs/reference/benchmarks.md", report)
        publish("README.md", summary(results))
    for sale, columns in results.items():
        out_of_turn_max = len(ABANDONED_CARTS) + OUT_OF_TURN_SHARE_MAX * sale.tickets
        for it in columns.get(ROOM, []):
            if it.sold < sale.tickets or it.errors or it.sold_out_of_turn > out_of_turn_max:
                sys.exit(f"error: a sale with a room was incomplete, unfair or had errors: {it}")


def parse_arguments() -> argparse.Namespace:
    def count(text: str) -> int:
        if int(text) < 1:
            raise argparse.ArgumentTypeError("must be at least 1")
        return int(text)

    parser = argparse.ArgumentParser(description=__doc__)
    add, number = parser.add_argument, {"type": count, "metavar": "N"}
    add("binary", help="the ticketing binary")
    add("--rounds", **number, default=3, help="default: %(default)s")
    add("--sales", nargs="+", choices=SALES, default=list(SALES), help="run only these rates")
    add("--only", nargs="+", choices=SETUPS, default=SETUPS, help="run only these setups")
    add("--rate", **number, help="pretix's orders per minute; by default, a rehearsal finds it")
    add("--publish", action="store_true", help="update the benchmark page and the README")
    arguments = parser.parse_args()
    for name in ("rounds", "sales", "only", "rate"):
        if arguments.publish and getattr(arguments, name) != parser.get_default(name):
            parser.error(f"--{name} departs from the published method; omit it or --publish")
    if not os.access(arguments.binary, os.X_OK):
        parser.error(f"cannot run {arguments.binary}; give the path of a ticketing binary")
    return arguments


def find_rate(pretix: Pretix) -> int:
    with ExitStack() as cleanup:
        proxy = Proxy(cleanup, pretix, pretix.create_event(10 * REHEARSAL_ORDERS))
        proxy.start()
        return round(asyncio.run(rehearse(proxy)))


def measure(binary: str, pretix: Pretix, sale: Sale, setup: str, capacity_per_min: int, seed: int):
    with ExitStack() as cleanup:
        proxy = Proxy(cleanup, pretix, pretix.create_event(sale.tickets, sale.cart_minutes))
        if setup == ROOM:
            proxy.start_with_room(binary, sale.rate_factor * capacity_per_min)
        elif setup == LIMITED:
            proxy.start_with_limit(sale.rate_factor * capacity_per_min, capacity_per_min)
        else:
            proxy.start()
        return asyncio.run(sell(proxy, sale, seed))


def table(sale: Sale, columns: dict[str, list[Result]]) -> str:
    corner = f"{sale.title}: {sale.buyers:,} buyers, {sale.tickets} tickets"
    return markdown([corner, *map(TITLES.get, columns)], list(columns.values()), ROWS, cell)


def summary(results: Results) -> str:
    """Put the medians of all sales side by side."""
    titles = [
        TITLES[setup] + (f", {sale.title}" if sale.rate_factor > 1 else "")
        for sale, columns in results.items()
        for setup in columns
    ]
    rounds = [it for columns in results.values() for it in columns.values()]
    return markdown(
        ["", *titles], rounds, README_ROWS, lambda it, decimals: cell([median_high(it)], decimals)
    )


def markdown(titles: list[str], columns: list[list[Result]], fields, format_cell) -> str:
    lines = [f"| {' | '.join(titles)} |", "|---|" + "--:|" * len(columns)]
    for field in fields:
        label, decimals = ROWS[field]
        cells = (format_cell([getattr(it, field) for it in rounds], decimals) for rounds in columns)
        lines.append(f"| {label} | {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def cell(values: list[float], decimals=0) -> str:
    """Format the median, and the range if there is one."""
    low, middle, high = (
        f"{pick(values):,.{decimals}f}".replace("inf", "-") for pick in (min, median_high, max)
    )
    return middle if low == high else f"{middle} ({low} to {high})"


def stamp(rates: list[int]) -> str:
    cpu = re.search("model name.*: (.*)|$", Path("/proc/cpuinfo").read_text())[1]
    return (
        f"Rounds: {len(rates)}. pretix {version('pretix')} could take {cell(rates)} orders a"
        f" minute.\nMeasured at commit {os.environ.get('COMMIT') or 'unknown'}:"
        f" {os.cpu_count()} cores, {cpu or platform.machine()}, Linux {platform.release()}.\n"
    )


def publish(page: str, content: str):
    section = "(?s)(?<=<!-- generated: pretix -->\n).*?(?=<!-- end -->)"
    text, found = re.subn(section, lambda _: content, (ROOT / page).read_text())
    if not found:
        sys.exit(f"error: {page} lacks the section `<!-- generated: pretix -->`")
    (ROOT / page).write_text(text)


if __name__ == "__main__":
    try:
        main()
    except (OSError, subprocess.CalledProcessError, KeyboardInterrupt) as error:
        sys.exit(f"error: {str(error) or 'interrupted'}")
