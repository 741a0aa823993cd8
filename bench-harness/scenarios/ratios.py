"""haypile beside redis-server, both loaded in turns by redis-benchmark.

    bench-harness/run.py ratios --haypile PATH cpu [--tls] [--pipeline 16] [--rounds 5] [--count 100000] [TEST ...]
    bench-harness/run.py ratios --haypile PATH defaults [--rounds 5]

`cpu`: CPU time of the server for an operation. Both log with `everysec` and run on the same CPU, the load on the others. A
turn counts until the server's next one begins, so it pays for what its background threads do later.
`defaults`: throughput, as somebody sees it who starts both without any option and runs redis-benchmark without any.
"""
import argparse
import csv
import os
import statistics
import subprocess
import tempfile
import time
from itertools import pairwise
from pathlib import Path

from servers import LOGGED, free_port
from servers import Server as Process

KEYS = 100_000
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
}
# What puts there what these commands read, and how often it runs for each of them.
FILLS = {"get": ("set", 1), "hget": ("hset", 1), "lpop": ("lpush", 2)}
# Those of redis-benchmark that a newcomer looks at.
USUAL = ["set", "get", "incr", "lpush", "hset", "zadd"]


def certified(directory: Path) -> list[str]:
    """Makes a certificate; returns the options by which both kinds of servers use it."""
    key, certificate = str(directory / "key"), str(directory / "certificate")
    kind = ["-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=localhost"]
    made = ["openssl", "req", *kind, "-keyout", key, "-out", certificate]
    subprocess.run(made, check=True, capture_output=True)
    return ["--tls-cert-file", certificate, "--tls-key-file", key, "--tls-auth-clients", "no"]


class Server(Process):
    """A server of one kind. `cpu`: the CPU that it may use; None: all. `tls`: the load comes encrypted."""

    def __init__(self, binary: str, directory: Path, cpu: int | None, tls: bool = False) -> None:
        self.others = sorted(os.sched_getaffinity(0) - {cpu})
        directory.mkdir()
        self.encrypted = ["-p", free_port(), "--tls", "--insecure"] if tls else []
        if binary == "redis-server":
            command = [binary, "--dir", str(directory), *(LOGGED if cpu is not None else [])]
        else:
            flags = ["--cores", "1", "--shards", "1", "--pin-cpus", str(cpu)] if cpu is not None else []
            command = [binary, "server", "--data-dir", str(directory / "data"), *flags]
        if tls:
            command += ["--tls-port", self.encrypted[1], *certified(directory)]
        super().__init__(command, "" if cpu is None else str(cpu))

    def load(self, *options: str) -> str:
        """What redis-benchmark says of this load."""
        pinned = ["taskset", "-c", ",".join(map(str, self.others))]
        command = [*pinned, "redis-benchmark", *(self.encrypted or ["-p", self.port]), *options]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    def run(self, test: str, count: int, pipeline: int) -> None:
        self.load("-n", str(count), "-r", str(KEYS), "-P", str(pipeline), "-q", *TESTS[test].split())

    def cpu_us(self) -> float:
        """The time that its threads have run."""
        threads = Path(f"/proc/{self.process.pid}/task").iterdir()
        return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1000


def spread(figures: list[float], digits: int) -> str:
    """Median and range."""
    return f"{statistics.median(figures):.{digits}f} ({min(figures):.{digits}f} to {max(figures):.{digits}f})"


def shown(name: str, ours: list[float], theirs: list[float], unit: str) -> None:
    """Prints the medians of both, and of their ratios."""
    ratios = [our / their for our, their in zip(ours, theirs, strict=True)]
    medians = f"haypile {statistics.median(ours):.2f} {unit}, redis {statistics.median(theirs):.2f} {unit}"
    print(f"{name:8} {spread(ratios, 2)}  {medians}", flush=True)


def compare_cpu(servers: list[Server], test: str, options: argparse.Namespace) -> None:
    for server in servers:
        if test in FILLS:
            fill, times = FILLS[test]
            server.run(fill, max(times * (options.rounds + 1) * options.count, 3 * KEYS), 64)
        server.run(test, options.count // 2, options.pipeline)
    time.sleep(1)
    marks: list[list[float]] = [[], []]
    for turn in range(options.rounds):
        for at in (0, 1) if turn % 2 == 0 else (1, 0):
            marks[at].append(servers[at].cpu_us())
            servers[at].run(test, options.count, options.pipeline)
    time.sleep(2)
    for at in (0, 1):
        marks[at].append(servers[at].cpu_us())
    ours, theirs = ([(end - begin) / options.count for begin, end in pairwise(of)] for of in marks)
    shown(test, ours, theirs, "us")


def compare_defaults(servers: list[Server], pipeline: int, rounds: int) -> None:
    # So many that a pipeline's run takes longer than its beginning.
    count = 100_000 if pipeline == 1 else 1_000_000
    options = ["-t", ",".join(USUAL), "-P", str(pipeline), "-n", str(count), "--csv"]
    rates: list[dict[str, list[float]]] = [{}, {}]
    for turn in range(rounds):
        for at in (0, 1) if turn % 2 == 0 else (1, 0):
            for line in csv.DictReader(servers[at].load(*options).splitlines()):
                rates[at].setdefault(line["test"].lower(), []).append(float(line["rps"]) / 1000)
    for test, ours in rates[0].items():
        shown(test, ours, rates[1][test], "thousand a second")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("what", choices=["cpu", "defaults"])
    parser.add_argument("tests", nargs="*", metavar="TEST", help=f"of `cpu`; without any: {', '.join(TESTS)}")
    parser.add_argument("--pipeline", type=int, default=1, help="of `cpu`")
    parser.add_argument("--tls", action="store_true", help="of `cpu`: over encrypted connections")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--count", type=int, default=100_000, help="operations of a turn of `cpu`")
    options = parser.parse_intermixed_args()
    cpu = min(os.sched_getaffinity(0)) if options.what == "cpu" else None
    servers: list[Server] = []
    with tempfile.TemporaryDirectory() as directory:
        try:
            for name, binary in (("haypile", options.haypile), ("redis", "redis-server")):
                servers.append(Server(binary, Path(directory, name), cpu, options.tls))
            if options.what == "defaults":
                for pipeline in (1, 16):
                    print(f"pipeline {pipeline}")
                    compare_defaults(servers, pipeline, options.rounds)
            else:
                for test in options.tests or TESTS:
                    compare_cpu(servers, test, options)
        finally:
            for server in servers:
                server.close()


if __name__ == "__main__":
    main()
