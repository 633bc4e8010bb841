"""Sells tickets with pretix: alone, behind nginx's limits, and behind a waiting room."""

import argparse
import asyncio
import math
import os
import platform
import re
import subprocess
import sys
import time
from contextlib import ExitStack
from functools import partial
from importlib.metadata import version
from pathlib import Path
from statistics import median_high

from sale import ABANDONED_CARTS, REHEARSAL_ORDERS, Result, Sale, rehearse, sell
from stack import Pretix, Proxy

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/benchmarks.md"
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
# As in bench/src/machine.rs.
STEAL_PERCENT_MAX = 10
ATTEMPTS_MAX = 5

# Each field's label.
ROWS = {
    "sold": "tickets sold",
    "sold_out_s": "sold out after, s",
    "earliest_percent": "orders from the first buyers in line, %",
    "sold_to_script": "tickets sold to the script",
    "buyers_with_error": "buyers who saw an error",
    "buyers_refused": "buyers who were refused, and had to reload",
    "gave_up": "buyers who gave up before the sale ended",
    "lost_cart": "buyers whose cart expired during the checkout",
    "order_p50_s": "from arrival to order p50, s",
    "latency_p50_s": "response time in the shop p50, s",
    "latency_p99_s": "response time in the shop p99, s",
    "other_event_p50_s": "another event's page p50, s",
}

# The rounds of each setup in each sale.
Results = dict[Sale, dict[str, list[Result]]]


class Repeats:
    """Counts the measurements that were repeated because of steal time."""

    count = 0

    def undisturbed(self, measurement, *inputs, is_final=lambda result: False):
        """Return the first result with little steal time, or one that `is_final` accepts."""
        for _ in range(ATTEMPTS_MAX):
            stolen_s, began = steal_time_s(), time.monotonic()
            result = measurement(*inputs)
            percent = 100 * (steal_time_s() - stolen_s) / (time.monotonic() - began)
            print(f"  {percent:.0f}% steal time: {result}", flush=True)
            if percent <= STEAL_PERCENT_MAX or is_final(result):
                return result
            self.count += 1
        sys.exit(f"error: steal time stays above {STEAL_PERCENT_MAX}%; use a quieter machine")


def main():
    arguments = parse_arguments()
    results: Results = {
        sale: columns
        for sale in map(SALES.get, arguments.sales)
        if (columns := {it: [] for it in sale.setups if it in arguments.only})
    }
    if not results:
        sys.exit("error: --sales and --only select nothing; only the sale `right` runs `alone`")
    rates, repeats = [], Repeats()
    with ExitStack() as cleanup:
        print("Starting pretix. Its database migrations take a few minutes.", flush=True)
        pretix = Pretix(cleanup)
        # The first requests of each worker load modules and templates.
        find_rate(pretix)
        for seed in range(arguments.rounds):
            rates.append(arguments.rate or repeats.undisturbed(find_rate, pretix))
            for sale, columns in results.items():
                # pretix's database grows, so no setup should always run last.
                setups, first = list(columns), seed % len(columns)
                for setup in setups[first:] + setups[:first]:
                    print(f"round {seed + 1}, {rates[-1]}/min, {sale.title}, {setup}", flush=True)
                    inputs = (arguments.binary, pretix, sale, setup, rates[-1], seed)
                    # Steal time must not hide a failure of the room.
                    is_final = partial(has_failed, sale, setup)
                    columns[setup].append(repeats.undisturbed(measure, *inputs, is_final=is_final))

    report = "\n".join([*(table(*it) for it in results.items()), stamp(rates, repeats)])
    print(report)
    if arguments.publish:
        publish(report)
    for sale, columns in results.items():
        for it in columns.get(ROOM, []):
            if has_failed(sale, ROOM, it):
                sys.exit(f"error: a sale with a room was incomplete, unfair or had errors: {it}")


def has_failed(sale: Sale, setup: str, it: Result) -> bool:
    """Whether this is a sale with a room that was incomplete, unfair or had errors."""
    is_unfair = it.sold_out_of_turn > len(ABANDONED_CARTS) + OUT_OF_TURN_SHARE_MAX * sale.tickets
    return setup == ROOM and (it.sold < sale.tickets or bool(it.errors) or is_unfair)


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
    add("--publish", action="store_true", help="update the benchmark page")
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
    lines = [[corner, *map(TITLES.get, columns)]]
    for field, label in ROWS.items():
        cells = (cell([getattr(it, field) for it in rounds]) for rounds in columns.values())
        lines.append([label, *cells])
    header, *rows = (f"| {' | '.join(it)} |\n" for it in lines)
    return "".join([header, "|---|" + "--:|" * len(columns) + "\n", *rows])


def cell(values: list[float]) -> str:
    """Format the median, and the range if there is one."""
    low, middle, high = (figure(pick(values)) for pick in (min, median_high, max))
    return middle if low == high else f"{middle} ({low} to {high})"


def figure(value: float) -> str:
    """Keep a count exact, and round anything else to two significant digits."""
    if isinstance(value, int):
        return f"{value:,}"
    if value in (0, math.inf):
        return "-" if value else "0"
    rounded = float(f"{value:.2g}")
    return f"{rounded:,.{max(0, 1 - math.floor(math.log10(rounded)))}f}"


def steal_time_s() -> float:
    """The time since boot for which the hypervisor withheld a core, averaged over the cores."""
    ticks = int(Path("/proc/stat").read_text().split()[8])
    return ticks / os.sysconf("SC_CLK_TCK") / os.cpu_count()


def stamp(rates: list[int], repeats: Repeats) -> str:
    cpu = re.search("model name.*: (.*)|$", Path("/proc/cpuinfo").read_text())[1]
    return (
        f"Rounds: {len(rates)}. Repeats because of steal time: {repeats.count}."
        f" pretix {version('pretix')} could take {cell(rates)} orders a minute.\n"
        f"Measured at commit {os.environ.get('COMMIT') or 'unknown'}:"
        f" {os.cpu_count()} cores, {cpu or platform.machine()}, Linux {platform.release()}.\n"
    )


def publish(content: str):
    section = "(?s)(?<=<!-- generated: pretix -->\n).*?(?=<!-- end -->)"
    text, found = re.subn(section, lambda _: content, PAGE.read_text())
    if not found:
        sys.exit(f"error: {PAGE} lacks the section `<!-- generated: pretix -->`")
    PAGE.write_text(text)


if __name__ == "__main__":
    try:
        main()
    except (OSError, subprocess.CalledProcessError, KeyboardInterrupt) as error:
        sys.exit(f"error: {str(error) or 'interrupted'}")
