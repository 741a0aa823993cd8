"""The part of `report` that runs redis-benchmark on haypile and on Redis, with data that fits in memory.

    bench-harness/run.py beside-redis --haypile PATH          GET and SET
    bench-harness/run.py types-beside-redis --haypile PATH    collections, also range reads
    bench-harness/run.py ratios --haypile PATH cpu [--tls] [--pipeline 16] [TEST ...]
    bench-harness/run.py ratios --haypile PATH defaults

These names differ only in their default options. Both servers log every write and share one CPU, and the load has the other CPUs.
With `defaults`, the servers and redis-benchmark run as they come instead: on all CPUs, on one key, and Redis without a log.
"""

import argparse
import contextlib
import csv
import dataclasses
import json
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from kvrocks_loads import Load
from rows import Row, Turn, alternating, head, shown, table
from servers import REST_S, Machine, Side, free_port

TESTS = {
    "get": "GET key:__rand_int__",
    "set": "SET key:__rand_int__ xxx",
    "incr": "INCR counter:__rand_int__",
    "hset": "HSET myhash element:__rand_int__ xxx",
    "hget": "HGET myhash element:__rand_int__",
    "lpush": "LPUSH mylist xxx",
    "lpop": "LPOP mylist",
    "sadd": "SADD myset element:__rand_int__",
    "zadd": "ZADD myzset __rand_int__ element:__rand_int__",
    "xadd": "XADD mystream * myfield xxx",
    "lrange_100": "LRANGE mylist 0 99",
    "zrangebyscore_10": "ZRANGEBYSCORE myzset __rand_int__ +inf LIMIT 0 10",
}
USUAL = "get,set,incr,hset,hget,lpush,lpop,sadd,zadd,xadd"
# The test that writes what another one reads.
FILLS = {"get": "set", "hget": "hset", "lpop": "lpush", "lrange_100": "lpush", "zrangebyscore_10": "zadd"}
SHOWN = ("cpu_us", "per_second", "p99_ms")


def benchmark(cpus: str, count: int, *words: str) -> Turn:
    command = ["taskset", "-c", cpus, "redis-benchmark", "--csv", "-n", str(count), *words]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise SystemExit(f"{' '.join(command)}:\n{done.stdout}{done.stderr}")
    (found,) = csv.DictReader(done.stdout.splitlines())
    # It counts whole milliseconds, and calls a shorter run infinitely fast.
    return {"operations": count, "per_second": min(float(found["rps"]), count * 1000), "p99_ms": float(found["p99_latency_ms"])}


def certified(directory: str) -> list[str]:
    """Makes a certificate; returns the options by which both kinds of servers use it."""
    key, certificate = f"{directory}/key", f"{directory}/certificate"
    kind = ["-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=localhost"]
    subprocess.run(["openssl", "req", *kind, "-keyout", key, "-out", certificate], check=True, capture_output=True)
    return ["--tls-cert-file", certificate, "--tls-key-file", key, "--tls-auth-clients", "no"]


@contextlib.contextmanager
def started(machine: Machine, options: argparse.Namespace) -> Iterator[list[tuple[Side, list[str]]]]:
    """haypile and Redis, each with the options by which redis-benchmark reaches it."""
    with tempfile.TemporaryDirectory() as directory:
        ports = [free_port(), free_port()]
        tls = certified(directory) if options.tls else []
        ours, theirs = (["--appendfsync", options.policy, *tls, *(["--tls-port", port] if tls else [])] for port in ports)
        starts = [machine.haypile(*ours, *options.extra.split()), machine.redis(options.redis, *theirs)]
        if options.as_they_come:
            commands = [options.haypile, "server", "--admin-bind", "", *ours, "--data-dir"], [options.redis, "--bind", "127.0.0.1", *theirs, "--dir"]
            starts = [machine.running(command, "", {}) for command in commands]
        with starts[0] as haypile, starts[1] as redis:
            yield [(side, ["-p", port, "--tls", "--insecure"] if tls else ["-p", side.port]) for side, port in zip((haypile, redis), ports, strict=True)]


def fill(options: argparse.Namespace, side: Side) -> None:
    for test in sorted({FILLS[test] for test in options.tests if test in FILLS}):
        # LPOP must not empty its list, also with a pipeline.
        writes = 8 * options.rounds * options.count if test == "lpush" else options.keys
        side.run(Load("the fill", ["--", *TESTS[test].split()]), "--keys", "sequential", "-r", str(options.keys), "-n", str(writes), "-P", "64")
    side.come_to_rest()


def measure(machine: Machine, options: argparse.Namespace, sides: list[tuple[Side, list[str]]], test: str, pipeline: int) -> Row:
    count, keys = options.count * (4 if pipeline > 1 else 1), options.hot if options.hot and test == "get" else options.keys
    cpus, spread = (machine.all_cpus, []) if options.as_they_come else (machine.load_cpus, ["-r", str(keys)])

    def turn(at: int, _seed: list[str]) -> Turn:
        side, address = sides[at]
        return side.charged(lambda: benchmark(cpus, count, *address, *spread, "-P", str(pipeline), *TESTS[test].split()))

    return alternating(f"{test}-{pipeline}", test.upper() + (f", pipeline {pipeline}" if pipeline > 1 else ""), options.rounds, turn)


def compare(options: argparse.Namespace, rest_s: float = REST_S) -> Iterator[Row]:
    machine = Machine(options.haypile, rest_s, options.cpu)
    for pipeline in options.pipelines:
        # New servers each time: what one series of tests writes would push the keys of the next out of memory.
        with started(machine, options) as sides:
            for side, _ in sides:
                fill(options, side)
            yield from (measure(machine, options, sides, test, pipeline) for test in options.tests)


def parse(words: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--redis", default="redis-server", help="the server to compare with")
    parser.add_argument("words", nargs="*", metavar="TEST", help=f"after `cpu` or `defaults`; there are {', '.join(TESTS)}")
    parser.add_argument("--tests", default=USUAL, help="the same, separated by commas")
    parser.add_argument("--only", default="", help="one test, and perhaps its pipeline, such as 'set 16'")
    parser.add_argument("--pipeline", type=int, help="by default 1 and 16")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--count", type=int, default=100_000, help="operations of each server in a round; four times as many with a pipeline")
    parser.add_argument("--keys", type=int, default=1_000_000, help="or members of a collection")
    parser.add_argument("--hot", type=int, help="GET asks for only so many of the keys")
    parser.add_argument("--tls", action="store_true", help="over encrypted connections")
    parser.add_argument("--policy", default="everysec", help="appendfsync of both servers")
    parser.add_argument("--cpu", type=int, help="the servers' CPU; by default the first")
    parser.add_argument("--extra", default="", help="more options for haypile")
    parser.add_argument("--out", type=Path, metavar="DIRECTORY", help="save the figures of every round here, as JSON")
    options = parser.parse_intermixed_args(words)
    only, options.as_they_come = options.only.split(), "defaults" in options.words
    options.tests = only[:1] or [word for word in options.words if word not in ("cpu", "defaults")] or options.tests.split(",")
    options.pipelines = [int(only[1])] if only[1:] else [options.pipeline] if options.pipeline and not options.as_they_come else [1, 16]
    if unknown := [test for test in options.tests if test not in TESTS]:
        parser.error(f"there is no test {unknown[0]!r}; there are {', '.join(TESTS)}")
    return options


def main() -> None:
    options = parse()
    print(table(head("haypile / Redis", SHOWN), []), flush=True)
    for row in compare(options):
        shown(row, SHOWN)
        if options.out:
            options.out.mkdir(parents=True, exist_ok=True)
            (options.out / f"{row.name}.json").write_text(json.dumps(dataclasses.asdict(row), indent=1) + "\n")


if __name__ == "__main__":
    main()
