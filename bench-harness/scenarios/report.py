"""Measures the figures of docs/benchmarks.md, except those beside Kvrocks, in one run of about seven minutes, and prints the tables.

    bench-harness/run.py report --haypile PATH [--redis PATH] [--write]

With --write, the tables replace those in docs/benchmarks.md and README.md. It needs about 5 GB of disk and 4 GB of memory.
"""

import argparse
import datetime
import os
import platform
import re
import statistics
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import majority
from ratios import spread
from servers import Machine, Result, wait_until

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "docs" / "benchmarks.md", ROOT / "README.md"]
COMMANDS = ["get", "set", "incr", "hset", "hget", "lpush", "lpop", "sadd", "zadd", "xadd"]
PIPELINES = [16, 1]
VALUE_BYTES = 1000

Tables = Iterator[tuple[str, str]]


def table(head: list[str], rows: list[list[str]]) -> str:
    return "\n".join(["| " + " | ".join(head) + " |", "|---" * len(head) + "|", *("| " + " | ".join(row) + " |" for row in rows)])


def output_of(*command: str) -> str:
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()


def rounds(options: argparse.Namespace) -> list[str]:
    return ["--seconds", str(options.seconds), "--rounds", str(options.rounds)]


def this_machine() -> str:
    cpu = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return f"{len(os.sched_getaffinity(0))} CPUs ({cpu[1] if cpu else platform.machine()}), Linux {platform.release().split('-')[0]}"


def setup(options: argparse.Namespace, _machine: Machine) -> Tables:
    version = output_of(options.redis, "--version").split("v=")[1].split()[0]
    rows = [
        ["Commit", output_of("git", "rev-parse", "--short=8", "HEAD")],
        ["Date", datetime.datetime.now(datetime.UTC).date().isoformat()],
        ["Machine", this_machine()],
        ["Redis", version],
        ["Rounds", f"{options.rounds}, of {options.seconds:g} s for each server"],
    ]
    yield "setup", table(["", ""], rows)


def beside_redis(options: argparse.Namespace, machine: Machine) -> Tables:
    data = ["-r", str(options.keys), "-d", "3", "--random-values"]
    found: dict[tuple[int, str], Result] = {}
    for pipeline in PIPELINES:
        # New servers each time: what one series of tests writes would push the keys of the next out of memory.
        with machine.redis(options.redis) as redis, machine.haypile() as haypile:
            # What HGET, LPOP and GET read.
            for server in (redis, haypile):
                machine.bench("-p", server.port, "-t", "hset,lpush,load", *data, "-n", str(3 * options.keys), "-P", "64")
            for result in machine.compare(redis, haypile, "-t", ",".join(COMMANDS), *data, "-P", str(pipeline), *rounds(options)):
                found[pipeline, result.test.lower()] = result
            for server in (redis, haypile):
                if server.call("LLEN", "mylist") == "0":
                    raise SystemExit("LPOP has emptied its list: its figure would be that of an empty one")

    def cells(result: Result) -> list[str]:
        theirs, ours = result.cpu_us()
        return [spread(result.cpu_ratios(), 2), f"{ours:.1f} / {theirs:.1f}"]

    head = ["", *(title for pipeline in PIPELINES for title in (f"Pipeline {pipeline}: ratio", "µs, haypile / Redis"))]
    rows = [[name.upper(), *(cell for pipeline in PIPELINES for cell in cells(found[pipeline, name]))] for name in COMMANDS]
    yield "redis", table(head, rows)
    medians = [[f"pipeline {pipeline}", *(f"{statistics.median(found[pipeline, name].cpu_ratios()):.2f}" for name in COMMANDS)] for pipeline in PIPELINES]
    yield "headline", table(["", *(name.upper() for name in COMMANDS)], medians)


def beyond_memory(options: argparse.Namespace, machine: Machine) -> Tables:
    data = ["-r", str(options.budget_mib * 10 * 2**20 // VALUE_BYTES), "-d", str(VALUE_BYTES), "--random-values"]
    loads = {
        "GET, uniform": ["-t", "get"],
        "GET, zipfian": ["-t", "get", "--keys", "zipfian"],
        "Half reads, half writes, zipfian": ["-t", "ycsb-a"],
        "SET, uniform": ["-t", "set"],
    }
    rows = []
    with machine.redis(options.redis) as redis, machine.haypile("--memory-budget", f"{options.budget_mib}MiB", "--direct-reads", "yes") as haypile:
        for server in (redis, haypile):
            machine.bench("-p", server.port, "-t", "load", *data, "-P", "16")
        # For the compactions that the loading has caused.
        time.sleep(10 * options.seconds)
        for name, load in loads.items():
            (result,) = machine.compare(redis, haypile, *load, *data, *rounds(options))
            (theirs, ours), (their_p99, our_p99) = result.cpu_us(), result.p99_ms()
            memory = f"{haypile.resident_mib():.0f} / {redis.resident_mib():.0f}"
            rows.append([name, spread(result.cpu_ratios(), 2), f"{ours:.0f} / {theirs:.0f}", f"{our_p99:.1f} / {their_p99:.1f}", memory])
        yield "beyond-memory", table(["", "CPU ratio", "µs, haypile / Redis", "p99, ms", "Resident, MiB"], rows)
        restarts = []
        for _ in range(options.rounds):
            machine.bench("-p", haypile.port, "-t", "set", *data, "-P", "16", "--seconds", str(options.seconds))
            haypile.kill()
            began = time.monotonic()
            haypile.start()
            restarts.append(time.monotonic() - began)
    yield "restart", f"After `kill -9` at the end of a burst of pipelined SETs, this node answers again in {spread(restarts, 1)} seconds."


def replica(options: argparse.Namespace, machine: Machine) -> Tables:
    rows = []
    with machine.haypile() as alone, machine.haypile() as primary, machine.haypile(cpus=machine.load_cpus) as copy:
        copy.call("REPLICAOF", "127.0.0.1", primary.port)
        wait_until("the replica is connected", lambda: "master_link_status:up" in copy.call("INFO", "replication"))
        for pipeline in PIPELINES:
            (result,) = machine.compare(alone, primary, "-t", "set", "-r", str(options.keys), "-P", str(pipeline), *rounds(options))
            without, having = result.cpu_us()
            rows.append([f"SET, pipeline {pipeline}", spread(result.cpu_ratios(), 2), f"{having:.1f} / {without:.1f}"])
    yield "replica", table(["", "CPU ratio", "µs, with / without a replica"], rows)


def cluster(options: argparse.Namespace, _machine: Machine) -> Tables:
    load = ["bench", "-q", "--rate", "10000", "--seconds", str(3 * options.seconds), "-r", "100000"]
    runs = [{kind: majority.turn(options.haypile, kind, load) for kind in majority.KINDS} for _ in range(min(options.rounds, 3))]
    rows = []
    for kind in majority.KINDS:
        cpu, p50, p99 = zip(*(run[kind] for run in runs), strict=True)
        rows.append([f"`{kind}`", spread(list(cpu), 0), *(spread([us / 1000 for us in of], 2) for of in (p50, p99))])
    yield "cluster", table(["`cluster-consistency`", "The primary's CPU, µs", "p50, ms", "p99, ms"], rows)


def write(name: str, text: str) -> None:
    """Replaces what stands between the marks of this name."""
    marked = re.compile(rf"(?<=<!-- measured: {name} -->\n).*?(?=<!-- end -->)", re.DOTALL)
    (page,) = (page for page in PAGES if marked.search(page.read_text()))
    page.write_text(marked.sub(lambda _: f"\n{text}\n\n", page.read_text(), count=1))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--redis", default="redis-server", help="the server to compare with")
    parser.add_argument("--write", action="store_true", help="update the pages")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1, help="for each server in a round")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--budget-mib", type=int, default=128, help="for the data beyond memory, which is ten times as large")
    options = parser.parse_args()
    machine = Machine(options.haypile)
    tables = {}
    for measure in (setup, beside_redis, beyond_memory, replica, cluster):
        for name, text in measure(options, machine):
            print(f"{name}\n\n{text}\n", flush=True)
            tables[name] = text
    # Only a complete run is written, so that all figures of the pages belong together.
    if options.write:
        for name, text in tables.items():
            write(name, text)


if __name__ == "__main__":
    main()
