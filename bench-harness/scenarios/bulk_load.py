"""How evenly a bulk load goes, how long a quiet client waits beside it, and whether memory stays within the budget.

    bench-harness/run.py bulk-load --haypile PATH [--kvrocks PATH] [--seconds N]
    bench-harness/run.py fill --haypile PATH

Each server begins empty, and gets new keys as fast as it takes them. The quiet client sets or gets one of 100 keys every 2 ms.
`fill` differs only in its default options: ten minutes of ascending keys without a pipeline. FILL_DIR names another place for the data.
"""

import argparse
import os
import statistics
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from beside_kvrocks import running
from kvrocks_loads import Load
from servers import Side

QUIET = Load("the quiet client", ["-c", "1", "--rate", "500", "-r", "100", "--", "GET", "quiet:__rand_int__", "__or__", "SET", "quiet:__rand_int__", "1"])


def waits(outcome: dict[str, Any]) -> str:
    names = {"p50_us": "p50", "p99_us": "p99", "p999_us": "p99.9", "p9999_us": "p99.99", "max_us": "longest"}
    return ", ".join(f"{name} {outcome['latency'][field] / 1000:.2f} ms" for field, name in names.items())


def measure(side: Side, options: argparse.Namespace) -> None:
    keys = ["-t", "set", "--keys", options.keys, "-r", "1000000000", "-d", str(options.size), "--random-values"]
    load, seconds = Load("the load", [*keys, "-c", str(options.connections), "-P", str(options.pipeline)]), ["--seconds", str(options.seconds)]
    with ThreadPoolExecutor() as pool:
        bulk, quiet = pool.map(lambda of: side.run(of, *seconds), (load, QUIET))
    series = bulk["series"][: options.seconds]
    rates = [second["operations"] / second["length_s"] for second in series]
    mean, slow = statistics.mean(rates), sum(second["latency"]["max_us"] > 100_000 for second in series)
    print(f"{side.directory.name}: {mean:.0f} writes a second; the slowest second had {min(rates) / mean:.2f} of that")
    print(f"  seconds with less than a third: {[at for at, rate in enumerate(rates) if rate < mean / 3]}")
    print(f"  the load: {waits(bulk)}; in {slow} of {len(series)} seconds a write waited more than 100 ms")
    print(f"  the quiet client: {waits(quiet)}")
    print(f"  resident memory: at most {side.proc('status', 'VmHWM') / 1024 / options.budget_mib:.2f} of the budget", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--kvrocks", help="measure this binary too")
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--budget-mib", type=int, default=128)
    parser.add_argument("--cores", default="0", help="of haypile; 0 is its own choice")
    parser.add_argument("--size", type=int, default=1000, help="bytes of a value")
    parser.add_argument("--keys", default="uniform", help="their order, as in `haypile bench`")
    parser.add_argument("--connections", type=int, default=20)
    parser.add_argument("--pipeline", type=int, default=64)
    options = parser.parse_args()
    for name in ["haypile", "kvrocks"] if options.kvrocks else ["haypile"]:
        with (
            tempfile.TemporaryDirectory(prefix="haypile-bench-", dir=os.environ.get("FILL_DIR")) as directory,
            running(Path(directory, name), options, options.budget_mib, "--cores", options.cores) as side,
        ):
            measure(side, options)


if __name__ == "__main__":
    main()
