"""Compares each client library with its language's usual Redis lock, on one contended key.

Each language's directory has a `run` script with these commands:

  build
      Installs the dependencies and compiles.
  ticketing|redis HOST:PORT WORKERS WARMUP_SECONDS SECONDS
      The workers share one client, and acquire and release one key in a loop. Prints
      {"pairs": N, "max_wait_ms": X} for the time after the warm-up. The environment variable
      RETRY_MS replaces the Redis lock's default retry delay.
  pending HOST:PORT COUNT
      Queues COUNT asynchronous acquires of a held key. Prints the growth of the process as
      {"extra_bytes": N, "extra_threads": N}.
"""

import argparse
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from operator import truediv
from pathlib import Path
from statistics import median

HERE = Path(__file__).parent
REDIS_LOCKS = {"go": "redsync", "java": "Redisson", "python": "redis-py", "typescript": "redlock"}
RATIO_MIN = 1
PENDING = 10_000
PENDING_MAX_MIB = 50
# Runtimes start pool, compiler and garbage collector threads on demand.
PENDING_THREADS_MAX = 8 + 2 * os.cpu_count()
WARMUP_S = 1
JVM_WARMUP_S = 10
HANG_S = 120


def main():
    options = parse_arguments()
    for language in [] if options.no_build else options.languages:
        subprocess.run(["./run", "build"], cwd=HERE / language, check=True, stdout=sys.stderr)
    print("| language | lock | pairs/s | range | longest wait, ms | Ticketing's ratio |")
    print("|---|---|---|---|---|---|")
    slow = [language for language in options.languages if not compare(options, language)]
    print(f"\n| language | extra MiB for {PENDING:,} pending acquires | extra threads |")
    print("|---|---|---|")
    large = [language for language in options.languages if not check_pending(options, language)]
    failures = [f"{language} is below {RATIO_MIN}x of its Redis lock" for language in slow]
    limit = f"{PENDING_MAX_MIB} MiB or {PENDING_THREADS_MAX} threads"
    failures += [f"{language} needs more than {limit}" for language in large]
    sys.exit("\n".join(failures) or None)


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--server", required=True, help="the ticketing binary")
    parser.add_argument("--data-root", required=True, help="a directory on the disk to measure")
    parser.add_argument("--languages", nargs="+", choices=REDIS_LOCKS, default=list(REDIS_LOCKS))
    parser.add_argument("--rounds", type=positive, default=3)
    parser.add_argument("--workers", type=positive, default=64)
    parser.add_argument("--seconds", type=positive, default=3)
    parser.add_argument(
        "--no-build", action="store_true", help="reuse the programs of the last run"
    )
    return parser.parse_args()


def positive(text):
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def compare(options, language):
    """Print one row per lock. Return whether Ticketing reaches the floor against all of them."""
    rival = REDIS_LOCKS[language]
    locks = [("Ticketing", "ticketing", {}), (rival, "redis", {})]
    # Redisson has no retry delay to tune, because it waits for a notification.
    if language != "java":
        locks.append((f"{rival}, 1 ms retries", "redis", {"RETRY_MS": "1"}))
    load = [options.workers, JVM_WARMUP_S if language == "java" else WARMUP_S, options.seconds]
    results = {name: [] for name, _, _ in locks}
    for _ in range(options.rounds):
        for name, mode, env in locks:
            results[name].append(measure(options, language, mode, load, env))
        locks.append(locks.pop(0))

    rates = {
        name: [run["pairs"] / options.seconds for run in runs] for name, runs in results.items()
    }
    ratios = {name: median(map(truediv, rates["Ticketing"], rate)) for name, rate in rates.items()}
    del ratios["Ticketing"]
    for name, rate in rates.items():
        wait_ms = max(run["max_wait_ms"] for run in results[name])
        ratio = f"{ratios[name]:.2f}x" if name in ratios else ""
        spread = f"{min(rate):,.0f} to {max(rate):,.0f}"
        print_row(language, name, f"{median(rate):,.0f}", spread, f"{wait_ms:,.0f}", ratio)
    return min(ratios.values()) >= RATIO_MIN


def check_pending(options, language):
    result = measure(options, language, "pending", [PENDING], {})
    mib = result["extra_bytes"] / 2**20
    print_row(language, f"{mib:.1f}", str(result["extra_threads"]))
    return mib < PENDING_MAX_MIB and result["extra_threads"] <= PENDING_THREADS_MAX


def print_row(*cells):
    print("|", " | ".join(cells), "|", flush=True)


def measure(options, language, mode, numbers, env):
    with server(options, is_redis=mode == "redis") as address:
        output = subprocess.check_output(
            ["./run", mode, address, *map(str, numbers)],
            cwd=HERE / language,
            env=os.environ | env,
            timeout=options.seconds + HANG_S,
        )
    return json.loads(output)


@contextmanager
def server(options, is_redis):
    """Start a new server that syncs every write before it replies."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        host, port = probe.getsockname()
    with tempfile.TemporaryDirectory(dir=options.data_root) as data:
        if is_redis:
            command = ["redis-server", "--bind", host, "--port", str(port), "--dir", data]
            command += ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
        else:
            command = [options.server, "serve", "--listen", f"{host}:{port}"]
            command += ["--data-dir", f"{data}/data", "--durability", "sync"]
        log = Path(data, "log")
        with log.open("w") as out, subprocess.Popen(command, stdout=out, stderr=out) as process:
            try:
                await_line(process, log, "Ready to accept" if is_redis else "ticketing ready")
                yield f"{host}:{port}"
            finally:
                process.kill()


def await_line(process, log, text):
    deadline = time.monotonic() + HANG_S
    while text not in log.read_text():
        if process.poll() is not None or time.monotonic() > deadline:
            sys.exit(f"{process.args[0]} failed to start:\n{log.read_text()}")
        time.sleep(0.02)


if __name__ == "__main__":
    main()
