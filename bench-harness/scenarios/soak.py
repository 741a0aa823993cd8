"""A day's work in an hour: whether the nodes of a cluster stay level, and keep every acknowledged write.

    bench-harness/run.py soak --haypile PATH [--minutes 60] [--rate 300]

Three nodes with `majority` and 128 MiB each get the load `mixed` of `applications`, whose sessions expire, and as many SETs
into a table that evicts. The cluster is backed up and scrubbed twelve times. All nodes are restarted in turn, and one is killed,
in the first half, so that a leak can show in the second. It fails if anything is lost or torn, if a client gets an error while
all nodes run, or if a figure rises by more than a tenth from the third quarter to the fourth.
"""

import argparse
import contextlib
import itertools
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

from applications import Data
from kvrocks_data_set import send
from rows import table
from servers import Server, free_port, wait_until

SETTINGS = [
    "--admin-bind=",
    "--cores=1",
    "--memory-budget=128MiB",
    "--cluster-consistency=majority",
    "--cluster-rebalance-return-seconds=10",
    "--maxmemory-policy=allkeys-lru",
    # The log must reach its full size in the first half.
    "--binlog-segment-bytes=8MiB",
    "--binlog-retention-bytes=64MiB",
]
FIGURES = ["Memory, MiB", "Open files", "Threads", "Disk, MiB"]
PERIODS = 12
RISE_MAX = 1.1


class Cluster:
    def __init__(self, haypile: str, directory: Path, stack: contextlib.ExitStack) -> None:
        ports = [free_port() for _ in range(3)]
        self.haypile, self.directory = haypile, directory
        self.url = f"haypile://{','.join(f'127.0.0.1:{port}' for port in ports)}/soak"
        self.nodes: list[Server] = []
        # Odd while a node is away.
        self.outages = 0
        for port in ports:
            self.nodes.append(Server([haypile, "server", *SETTINGS, "--cluster", self.url, "--data-dir", str(directory / port)], port=port))
            stack.callback(self.nodes[-1].kill)
        self.await_health()

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([self.haypile, *words], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)

    def failures(self, *words: str) -> list[str]:
        done = self.run(*words)
        return [f"{time.strftime('%X')} {words[0]}: {done.stdout[-400:].strip()}"] if done.returncode else []

    def await_health(self) -> None:
        def is_healthy() -> bool:
            time.sleep(1)
            status = self.run("cluster", "status", self.url)
            return status.returncode == 0 and "1 node may fail" in status.stdout and "no node may fail" not in status.stdout

        wait_until("a node may fail", is_healthy)

    def restart(self, node: Server, stop: Callable[[], None]) -> None:
        self.outages += 1
        stop()
        time.sleep(10)
        node.start()
        self.await_health()
        self.outages += 1

    def figures(self, node: Server) -> list[float]:
        process = Path(f"/proc/{node.process.pid}")
        # It complains of files that go meanwhile.
        used = subprocess.run(["du", "-sk", self.directory / node.port], capture_output=True, text=True, check=False).stdout
        return [node.resident_mib(), *(len(list((process / name).iterdir())) for name in ("fd", "task")), int(used.split()[0]) / 1024]


def load(cluster: Cluster, words: list[str], ended: Event) -> list[str]:
    """Goes from node to node. Returns the errors that no outage explains."""
    failures, turn = [], 0
    while not ended.wait(0.5):
        outages, turn = cluster.outages, turn + 1
        failed = cluster.failures("bench", "-q", "-c", "10", "--seconds", "20", "--seed", str(turn), "-p", cluster.nodes[turn % 3].port, *words)
        if outages == cluster.outages and outages % 2 == 0:
            failures += failed
    return failures


def write_pairs(cluster: Cluster, ended: Event) -> list[bool]:
    """Writes two new keys at a time, mostly on two nodes. Returns for each pair whether it was acknowledged."""
    acknowledged: list[bool] = []
    while not ended.wait(0.1):
        number = len(acknowledged)
        try:
            with socket.create_connection(("127.0.0.1", int(cluster.nodes[number % 3].port)), timeout=30) as client:
                client.sendall(f"MSET left:{number} {number} right:{number} {number}\r\n".encode())
                acknowledged.append(client.recv(1) == b"+")
        except OSError:
            acknowledged.append(False)
    return acknowledged


def wrong_pairs(node: Server, acknowledged: list[bool]) -> Iterator[str]:
    for first in range(0, len(acknowledged), 500):
        numbers = range(first, min(first + 500, len(acknowledged)))
        lefts, rights = (node.call("--csv", "MGET", *(f"{side}:{number}" for number in numbers)).split(",") for side in ("left", "right"))
        for number, left, right in zip(numbers, lefts, rights, strict=True):
            if left != right or (acknowledged[number] and left != f'"{number}"'):
                yield f"pair {number} is {left} and {right}"


def operate(cluster: Cluster, seconds: float) -> tuple[list[str], list[list[list[list[float]]]]]:
    """Returns what has failed, and the figures by quarter, sample and node."""
    failures: list[str] = []
    quarters: list[list[list[list[float]]]] = [[], [], [], []]
    began, backups = time.monotonic(), str(cluster.directory / "backups")
    for period in range(PERIODS):
        failures += cluster.failures("cluster", "backup", backups, "--keep", "2", cluster.url)
        failures += cluster.failures("scrub", "--cluster", cluster.url)
        if period == 1:
            for node in cluster.nodes:
                cluster.restart(node, node.close)
        elif period == 2:
            cluster.restart(cluster.nodes[0], cluster.nodes[0].kill)
        samples = quarters[4 * period // PERIODS]
        while not samples or time.monotonic() < began + seconds * (period + 1) / PERIODS:
            time.sleep(5)
            samples.append([cluster.figures(node) for node in cluster.nodes])
        print(f"{(time.monotonic() - began) / 60:.0f} minutes: {[[round(figure) for figure in node] for node in samples[-1]]}", flush=True)
    return failures + cluster.failures("backup", "verify", backups), quarters


def soak(cluster: Cluster, options: argparse.Namespace) -> list[str]:
    data, ended, rate = Data(options.scale), Event(), ["--rate", str(options.rate)]
    cluster.run("cluster", "table", "add", "cache", "--max-disk-bytes", "48MiB", cluster.url).check_returncode()
    send(cluster.nodes[0], data)
    cache = ["--db", "1", "-t", "set", "-r", "100000000", "-d", "1000", "--random-values"]
    with ThreadPoolExecutor() as pool:
        loads = [pool.submit(load, cluster, [*rate, *words], ended) for words in (data.loads()["mixed"].words, cache)]
        pairs = pool.submit(write_pairs, cluster, ended)
        try:
            failures, quarters = operate(cluster, 60 * options.minutes)
        finally:
            ended.set()
    failures += itertools.chain(*(done.result() for done in loads), wrong_pairs(cluster.nodes[0], pairs.result()))
    print(f"{sum(pairs.result())} of {len(pairs.result())} pairs were acknowledged")
    for field in ("expired_keys", "evicted_keys"):
        count = sum(int(node.call("INFO", "stats").split(f"\n{field}:")[1].split()[0]) for node in cluster.nodes)
        print(f"{field}: {count}")
        failures += [] if count else [f"there are no {field}"]
    rows = []
    for at, name in enumerate(FIGURES):
        means = [[statistics.mean(sample[node][at] for sample in quarter) for quarter in quarters[2:]] for node in range(3)]
        rows.append([name, *(f"{third:.0f}, then {fourth:.0f}" for third, fourth in means)])
        failures += [f"not level: {name}"] if any(fourth > RISE_MAX * third for third, fourth in means) else []
    print(table(["Mean of the last two quarters", "Node 1", "Node 2", "Node 3"], rows))
    return failures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--rate", type=int, default=300, help="operations a second, for each of the two tables")
    parser.add_argument("--scale", type=float, default=0.1, help="the part of the keys of `applications`")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="haypile-bench-") as directory, contextlib.ExitStack() as stack:
        failures = soak(Cluster(options.haypile, Path(directory), stack), options)
    if failures:
        raise SystemExit("\n".join(failures))


if __name__ == "__main__":
    main()
