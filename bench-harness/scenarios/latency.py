"""Latency at fixed rates beside Kvrocks and Redis, drawn against the rate and over time.

    bench-harness/run.py latency --haypile PATH --kvrocks PATH --redis PATH --svg FILE [--dir DIR] [LOAD]

The data and the loads are those of `applications`. haypile and Kvrocks have 128 MiB each, while Redis keeps all data in
memory, about 3 GB. Latency counts from when an operation was due. The figures are written beside the chart, as JSON.
"""

import argparse
import contextlib
import subprocess
import tempfile
from pathlib import Path

from applications import Data
from beside_kvrocks import is_filled, mark_filled, positive, running
from kvrocks_data_set import fill, send
from kvrocks_loads import Shape
from rows import new_seed
from servers import LOGGED, Server, uncached

BUDGET_MIB = 128


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--kvrocks", default="kvrocks")
    parser.add_argument("--redis", default="redis-server")
    parser.add_argument("--svg", type=Path, required=True, help="the chart to write")
    parser.add_argument("--rates", help="separated by commas; by default a quarter, a half and three quarters of Kvrocks's highest")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=positive, default=10, help="for each server and rate in a round")
    parser.add_argument("--dir", type=Path, help="keep the data here; what this or `applications` has filled is used again")
    parser.add_argument("--scale", type=positive, default=1, help="so many times as many keys, with the same memory")
    parser.add_argument("load", nargs="?", default="mixed", choices=list(Data(1).loads()), metavar="LOAD", help="by default mixed")
    return parser.parse_args()


def main() -> None:
    options = parse()
    shape, data = Shape(options.scale), Data(options.scale)
    load, figures = data.loads()[options.load], options.svg.with_suffix(".json")
    with contextlib.ExitStack() as stack:
        temporary = stack.enter_context(tempfile.TemporaryDirectory(prefix="haypile-bench-"))
        directory = (options.dir or Path(temporary)).resolve() / "applications"
        sides = {}
        for name in ("haypile", "Kvrocks"):
            was_filled = is_filled(directory / name.lower(), shape)
            sides[name] = side = stack.enter_context(running(directory / name.lower(), options, BUDGET_MIB))
            if not was_filled:
                fill(side, data)
                mark_filled(side, shape)
        redis = Server([options.redis, "--bind", "127.0.0.1", *LOGGED, "--dir", temporary])
        stack.callback(redis.kill)
        send(redis, data)
        seconds = ["--seconds", str(options.seconds)]
        # This also warms the caches of both.
        highest = {name: side.turn(load, *new_seed(), *seconds)["per_second"] for name, side in sides.items()}
        rates = options.rates or ",".join(str(max(1, round(highest["Kvrocks"] * quarters / 4))) for quarters in (1, 2, 3))
        servers = [f"{name}=127.0.0.1:{of.port}@{of.process.pid}" for name, of in [*sides.items(), ("Redis", redis)]]
        pace = [*seconds, "--warm-up-s", str(options.seconds / 5), "--rates", rates, "--rounds", str(options.rounds)]
        with uncached(directory):
            command = [options.haypile, "bench", "compare", *servers, "-q", *pace, *new_seed(), "--json", str(figures), *load.words]
            compared = subprocess.run(command, check=False)
    # With 2, some replies were wrong or missing. The chart says so.
    if compared.returncode in (0, 2) and figures.exists():
        subprocess.run([options.haypile, "bench", "report", str(figures), str(options.svg)], check=True)
    raise SystemExit(compared.returncode)


if __name__ == "__main__":
    main()
