"""Sells tickets with pretix: alone, behind nginx's limits, and behind a waiting room."""

import argparse
import asyncio
import os
import platform
import re
import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack
from importlib.metadata import version
from pathlib import Path
from statistics import median_high

from sale import REHEARSAL_ORDERS, TICKETS, Result, rehearse, sell
from stack import Pretix, Proxy

ROOT = Path(__file__).resolve().parents[2]
ALONE, LIMITED, ROOM = SETUPS = ("alone", "nginx", "room")
TITLES = {ALONE: "pretix alone", LIMITED: "with nginx's limit", ROOM: "with a waiting room"}
# The waiting crowd and the nodes need the rest of the CPU. `limit_req` does better at 100%.
ROOM_RATE_SHARE = 0.8
# `limit_req` delays as many newcomers as it can serve before their requests time out.
LIMIT = "limit_req zone=newcomers burst={burst}"
BURST_S = 25
EARLIEST_PERCENT_MIN = 98

# Each field's label and decimals.
ROWS = {
    "sold": ("tickets sold", 0),
    "abandoned": ("tickets left in abandoned carts", 0),
    "last_order_s": ("last order after, s", 0),
    "earliest_percent": ("sales to the earliest buyers who stayed, %", 0),
    "sold_to_first_arrivals": (f"tickets sold to the first {TICKETS} arrivals", 0),
    "buyers_with_error": ("buyers who saw an error", 0),
    "buyers_refused": ("buyers who were refused, and had to reload", 0),
    "gave_up": ("buyers who gave up before the sale ended", 0),
    "order_p50_s": ("from arrival to order p50, s", 0),
    "latency_p50_s": ("response time in the shop p50, s", 2),
    "latency_p99_s": ("response time in the shop p99, s", 2),
    "other_event_p50_s": ("another event's page p50, s", 2),
}
README_ROWS = (
    "sold",
    "last_order_s",
    "buyers_with_error",
    "buyers_refused",
    "sold_to_first_arrivals",
)


def main():
    arguments = parse_arguments()
    results, rates = defaultdict(lambda: defaultdict(list)), []
    with ExitStack() as cleanup:
        print("Starting pretix. Its database migrations take a few minutes.", flush=True)
        pretix = Pretix(cleanup)
        # The first requests of each worker load modules and templates.
        find_rate(pretix)
        for seed in range(arguments.rounds):
            rates.append(arguments.rate or find_rate(pretix))
            for crowd in arguments.buyers:
                # pretix's database grows, so no setup should always run last.
                first = seed % len(arguments.only)
                for setup in arguments.only[first:] + arguments.only[:first]:
                    print(f"round {seed + 1}, {rates[-1]}/min, {crowd} buyers, {setup}", flush=True)
                    result = measure(arguments, pretix, setup, rates[-1], crowd, seed)
                    print(f"  {result}", flush=True)
                    results[crowd][setup].append(result)

    report = "\n".join([*(table(*it, ROWS) for it in results.items()), stamp(rates)])
    print(report)
    largest = max(results)
    if arguments.publish:
        publish("docs/reference/benchmarks.md", report)
        publish("README.md", table(largest, results[largest], README_ROWS))
    for it in results[largest][ROOM]:
        if it.sold < TICKETS or it.errors or it.earliest_percent < EARLIEST_PERCENT_MIN:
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
    add("--buyers", **number, nargs="+", default=[350, 3000], help="default: %(default)s")
    add("--only", nargs="+", choices=SETUPS, default=SETUPS, help="run only these setups")
    add("--rate", **number, help="pretix's orders per minute; by default, a rehearsal finds it")
    add("--limit", default=LIMIT, help="nginx's directive, on a zone of stack.py: %(default)s")
    add("--publish", action="store_true", help="update the benchmark page and the README")
    arguments = parser.parse_args()
    if min(arguments.buyers) < TICKETS:
        parser.error(f"--buyers must be at least {TICKETS}, the number of tickets")
    for name in ("rounds", "only", "rate", "limit"):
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


def measure(arguments, pretix: Pretix, setup: str, rate_per_min: int, crowd: int, seed: int):
    with ExitStack() as cleanup:
        proxy = Proxy(cleanup, pretix, pretix.create_event(TICKETS))
        if setup == ROOM:
            proxy.start_with_room(arguments.binary, round(ROOM_RATE_SHARE * rate_per_min))
        elif setup == LIMITED:
            burst = max(1, BURST_S * rate_per_min // 60)
            proxy.start_with_limit(arguments.limit.format(burst=burst), rate_per_min)
        else:
            proxy.start()
        return asyncio.run(sell(proxy, crowd, seed))


def table(crowd: int, columns: dict[str, list[Result]], fields) -> str:
    titles = " | ".join(TITLES[setup] for setup in columns)
    lines = [f"| {crowd:,} buyers, {TICKETS} tickets | {titles} |", "|---|" + "--:|" * len(columns)]
    for field in fields:
        label, decimals = ROWS[field]
        cells = (cell([getattr(it, field) for it in runs], decimals) for runs in columns.values())
        lines.append(f"| {label} | {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def cell(values: list[float], decimals=0) -> str:
    """Format the median, and the range if there is one."""
    low, middle, high = (
        f"{pick(values):,.{decimals}f}".replace("inf", "never") for pick in (min, median_high, max)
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
