"""Measures every figure of docs/benchmarks.md and the README, in about 50 minutes on two CPUs.

    bench-harness/run.py report --haypile PATH --kvrocks PATH [--redis PATH] [--json FILE] [--write] [PART ...]

It needs an idle machine, 10 GB of disk and 4 GB of memory. Without --kvrocks, the parts that need it are left out.
bench-harness/README.md has the method.
"""

import argparse
import dataclasses
import json
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import applications
import beside_kvrocks
import fast_path
import kvrocks_data_set
import majority
import report_pages
import report_redis
import transactions
from beside_kvrocks import in_turns, positive, running
from kvrocks_loads import Data, Load, Shape
from report_pages import Report
from rows import Row, Turn, alternating, shown
from servers import REST_S, Machine, wait_until

# The operations of each server in a round. Kvrocks compacts after four memtables, which are 64 MiB here. The loads on strings write
# more than that in each round, and those on collections in three rounds together.
READS = {
    "get": 40_000,
    "get-zipf": 60_000,
    "mget-20": 3_000,
    "profile-hgetall": 20_000,
    "wide-hget": 40_000,
    "wide-hmget-10": 10_000,
    "wide-hgetall": 2_500,
    "board-top-20": 20_000,
    "board-zrank": 10_000,
    "feed-page-20": 30_000,
    "blob-get": 15_000,
}
WRITES = {"set": 300_000, "get-set": 300_000, "wide-hset": 200_000, "board-zadd": 200_000, "feed-push-trim": 150_000, "blob-set": 2_000}
MIXED_RATE, MIXED_OPERATIONS = 1_500, 45_000
VALUE_BYTES = 1000

# Each row comes with the name of its table.
Rows = Iterator[tuple[str, Row]]


def scaled(count: int, options: argparse.Namespace) -> str:
    return str(max(1, round(count * options.scale)))


def rest_s(options: argparse.Namespace) -> float:
    return float(min(REST_S, options.seconds))


def kvrocks(options: argparse.Namespace) -> Rows:
    data = Data(Shape(options.scale * options.budget_mib / beside_kvrocks.BUDGET_MIB))
    with (
        tempfile.TemporaryDirectory(prefix="haypile-bench-") as directory,
        running(Path(directory, "haypile"), options, options.budget_mib) as ours,
        running(Path(directory, "kvrocks"), options, options.budget_mib) as theirs,
    ):
        for name, fill in data.fills().items():
            yield "fills", in_turns([ours, theirs], name, fill, 1)
        for kind, counts in (("reads", READS), ("writes", WRITES)):
            for name, count in counts.items():
                yield kind, in_turns([ours, theirs], name, data.loads()[name], options.rounds, "-n", scaled(count, options))


def latency(options: argparse.Namespace) -> Rows:
    data = applications.Data(options.scale)
    mixed, count = data.loads()["mixed"].words, ["-n", scaled(MIXED_OPERATIONS, options)]
    with (
        tempfile.TemporaryDirectory(prefix="haypile-bench-") as directory,
        running(Path(directory, "haypile"), options, options.budget_mib) as ours,
        running(Path(directory, "kvrocks"), options, options.budget_mib) as theirs,
    ):
        for side in (ours, theirs):
            kvrocks_data_set.fill(side, data)
        # This also warms the caches.
        yield "latency", in_turns([ours, theirs], "mixed", Load("At full speed", mixed), options.rounds, *count)
        steady = Load(f"At {MIXED_RATE:,} a second", ["--rate", str(MIXED_RATE), *mixed])
        yield "latency", in_turns([ours, theirs], "mixed-steady", steady, options.rounds, *count)


def redis(options: argparse.Namespace) -> Rows:
    sizes = ["--keys", scaled(options.keys, options), "--count", scaled(100_000, options), "--rounds", str(options.rounds)]
    parsed = report_redis.parse(["--haypile", options.haypile, "--redis", options.redis, *sizes])
    return (("redis", row) for row in report_redis.compare(parsed, rest_s(options)))


def beyond_memory(options: argparse.Namespace) -> Rows:
    machine = Machine(options.haypile, rest_s(options))
    data = ["-r", scaled(options.budget_mib * 10 * 2**20 // VALUE_BYTES, options), "-d", str(VALUE_BYTES), "--random-values"]
    loads = {
        "get": Load("GET", ["-t", "get", "-n", scaled(50_000, options)]),
        "get-zipf": Load("GET, zipfian", ["-t", "get", "--keys", "zipfian", "-n", scaled(50_000, options)]),
        "set": Load("SET", ["-t", "set", "-n", scaled(150_000, options)]),
    }
    with machine.haypile("--memory-budget", f"{options.budget_mib}MiB", "--direct-reads", "yes") as ours, machine.redis(options.redis) as theirs:
        for side in (ours, theirs):
            side.turn(Load("the fill", ["-t", "load", "-P", "16"]), *data)
        for name, load in loads.items():
            yield "beyond-memory", in_turns([ours, theirs], name, load, options.rounds, *data)
        restarts = []
        for _ in range(options.rounds):
            machine.bench("-p", ours.port, "-t", "set", *data, "-P", "16", "--seconds", str(options.seconds))
            ours.kill()
            began = time.monotonic()
            ours.start()
            restarts.append({"seconds": time.monotonic() - began})
    yield "restart", Row("restart", "A start after kill -9", restarts, [])


def replica(options: argparse.Namespace) -> Rows:
    machine = Machine(options.haypile, rest_s(options))
    with machine.haypile() as primary, machine.haypile() as alone, machine.haypile(cpus=machine.load_cpus) as copy:
        copy.call("REPLICAOF", "127.0.0.1", primary.port)
        wait_until("the replica is connected", lambda: "master_link_status:up" in copy.call("INFO", "replication"))
        for pipeline, count in ((1, 100_000), (16, 400_000)):
            load = Load(f"SET, pipeline {pipeline}", ["-t", "set", "-r", scaled(options.keys, options), "-P", str(pipeline), "-n", scaled(count, options)])
            yield "replica", in_turns([primary, alone], f"set-{pipeline}", load, options.rounds)


def cluster(options: argparse.Namespace) -> Rows:
    def write(side: int, _seed: list[str]) -> Turn:
        load = ["bench", "-q", "--rate", "10000", "--seconds", str(3 * options.seconds), "-r", "100000"]
        cpu_us, p50_us, p99_us = majority.turn(options.haypile, ("majority", "async")[side], load)
        return {"cpu_us": cpu_us, "p50_ms": p50_us / 1000, "p99_ms": p99_us / 1000}

    yield "cluster", alternating("majority", "SET", options.rounds, write)
    for clients in (50, 1):
        yield "transactions", transactions.compare(options.haypile, clients, 2 * options.seconds, options.rounds, "majority")


def fast_paths(options: argparse.Namespace) -> Rows:
    machine = Machine(options.haypile, rest_s(options))
    return (("fast-paths", fast_path.measure(machine, name, case, options.rounds)) for name, case in fast_path.cases(options.scale).items())


PARTS: dict[str, Callable[[argparse.Namespace], Rows]] = {
    "kvrocks": kvrocks,
    "latency": latency,
    "redis": redis,
    "beyond-memory": beyond_memory,
    "replica": replica,
    "cluster": cluster,
    "fast-paths": fast_paths,
}
NEED_KVROCKS = ("kvrocks", "latency")
# The pages describe one size of data and loads.
STANDARD = {"scale": 1, "seconds": 1, "keys": 1_000_000, "budget_mib": 128}
ROUNDS_MIN = 3


def setup(options: argparse.Namespace) -> dict[str, str]:
    with tempfile.TemporaryDirectory() as directory, running(Path(directory, "haypile"), options, options.budget_mib) as side:
        cores = side.call("INFO").split("\ncores:")[1].split()[0]
    others = {"Kvrocks": options.kvrocks, "Redis": options.redis}
    versions = {name: beside_kvrocks.version(program) for name, program in others.items() if program}
    return {**beside_kvrocks.circumstances(), "Cores of haypile": cores, **versions, "Rounds": str(options.rounds)}


def require_standard(report: Report, parts: list[str]) -> None:
    if report.sizes != STANDARD or int(report.setup["Rounds"]) < ROUNDS_MIN or set(parts) != set(PARTS):
        raise SystemExit(f"--write needs all parts, --kvrocks, {ROUNDS_MIN} rounds or more, and the default sizes")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--kvrocks", help="the server to compare with beyond memory")
    parser.add_argument("--redis", default="redis-server", help="the server to compare with in memory")
    parser.add_argument("--write", action="store_true", help="update docs/benchmarks.md, docs/speed.svg and README.md")
    parser.add_argument("--json", type=Path, metavar="FILE", help="save the figures of every round, after each part")
    parser.add_argument("--from", dest="saved", type=Path, metavar="FILE", help="take the parts that --json has saved, and measure the others")
    parser.add_argument("--rounds", type=int, default=ROUNDS_MIN)
    parser.add_argument("--scale", type=positive, help="so many times as many keys and operations, to try the command")
    parser.add_argument("--seconds", type=positive, help="the unit of the few loads that run for a time")
    parser.add_argument("--keys", type=int, help="for the data in memory")
    parser.add_argument("--budget-mib", type=int, help="for the data beyond memory, which is ten times as large")
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"by default all: {', '.join(PARTS)}")
    parser.set_defaults(**STANDARD)
    options = parser.parse_args()
    if unknown := [name for name in options.parts if name not in PARTS]:
        parser.error(f"there is no part {unknown[0]!r}; there are {', '.join(PARTS)}")
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    if not options.kvrocks and set(options.parts) & set(NEED_KVROCKS):
        parser.error(f"the parts {' and '.join(NEED_KVROCKS)} need --kvrocks")
    if options.json and not options.json.parent.is_dir():
        parser.error(f"--json: there is no directory {options.json.parent}")
    for program in (options.haypile, options.kvrocks, options.redis, "redis-cli", "redis-benchmark"):
        if program and not shutil.which(program):
            parser.error(f"there is no program {program}")
    return options


def main() -> None:
    options = parse()
    new = Report(setup(options), {name: getattr(options, name) for name in STANDARD})
    report = Report.read(options.saved) if options.saved else new
    parts = options.parts or [part for part in PARTS if part not in report.parts and (options.kvrocks or part not in NEED_KVROCKS)]
    if parts and (report.sizes, report.setup | {"Date": ""}) != (new.sizes, new.setup | {"Date": ""}):
        raise SystemExit(f"{options.saved} is from another commit, machine or options: {report.setup}, {report.sizes}")
    # Before the long run, so that it is not in vain.
    if options.write:
        require_standard(report, [*report.parts, *parts])
        report_pages.require_marks()
    for part in parts:
        began, tables = time.monotonic(), dict[str, list[Row]]()
        for name, row in PARTS[part](options):
            tables.setdefault(name, []).append(row)
            if row.theirs:
                shown(row, ["cpu_us"])
        report.parts[part] = tables
        print(f"{part} took {(time.monotonic() - began) / 60:.1f} minutes\n", flush=True)
        if options.json:
            options.json.write_text(json.dumps(dataclasses.asdict(report), indent=1) + "\n")
    for name, text in report_pages.blocks(report).items():
        print(f"{name}\n\n{text}\n")
    if options.write:
        report_pages.write(report)


if __name__ == "__main__":
    main()
