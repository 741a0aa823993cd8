"""How evenly a bulk load goes, and how long a quiet client waits beside it.

    bench-harness/run.py bulk-load --haypile PATH [--kvrocks PATH] [--seconds N]

Each server begins empty, with 128 MiB. 20 connections set random keys to values of 1 kB in pipelines of 64, as fast as they
can. The quiet client sets or gets one of 100 keys every 2 ms. It needs the Python package redis.
"""

import argparse
import random
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from beside_kvrocks import Side, running

BUDGET_MIB = 128
LOAD = ["-q", "-l", "-n", "1000000000", "-t", "set", "-r", "100000000", "-d", "1000", "-c", "20", "-P", "64"]


def measure(side: Side, seconds: int) -> None:
    # Here, so that --help works without it.
    import redis

    client = redis.Redis(port=int(side.port), protocol=2)
    waits_ms: list[float] = []
    rates: list[float] = []

    def loaded() -> int:
        return int(client.info("stats")["total_commands_processed"]) - len(waits_ms)

    for _ in range(seconds):
        began, before = time.monotonic(), loaded()
        while (sent := time.monotonic()) < began + 1:
            key = f"quiet:{random.randrange(100)}"
            if len(waits_ms) % 2:
                client.get(key)
            else:
                client.set(key, 1)
            waits_ms.append((time.monotonic() - sent) * 1000)
            time.sleep(0.002)
        rates.append((loaded() - before) / (time.monotonic() - began))
    mean, percentiles = statistics.mean(rates), statistics.quantiles(waits_ms, n=100)
    print(f"{side.directory.name}: {mean:.0f} writes a second; the slowest second had {min(rates) / mean:.2f} of that")
    print(f"  seconds with less than a third: {[at for at, rate in enumerate(rates) if rate < mean / 3]}")
    print(f"  the quiet client: p50 {percentiles[49]:.2f} ms, p99 {percentiles[98]:.1f} ms, longest {max(waits_ms):.0f} ms")
    print(f"  resident memory: at most {side.proc('status', 'VmHWM') / 1024 / BUDGET_MIB:.2f} of the budget", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--kvrocks", help="measure this binary too")
    parser.add_argument("--seconds", type=int, default=60)
    options = parser.parse_args()
    for name in ["haypile", "kvrocks"] if options.kvrocks else ["haypile"]:
        with (
            tempfile.TemporaryDirectory(prefix="haypile-bench-") as directory,
            running(Path(directory, name), options, BUDGET_MIB) as side,
            subprocess.Popen(["redis-benchmark", "-p", side.port, *LOAD], stdout=subprocess.DEVNULL) as load,
        ):
            try:
                measure(side, options.seconds)
                if load.poll() is not None:
                    raise SystemExit("the load has ended early")
            finally:
                load.kill()


if __name__ == "__main__":
    main()
