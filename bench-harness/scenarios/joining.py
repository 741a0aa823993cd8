"""A fourth node gets its share of a cluster's data under load: how fast, and what clients notice. Needs root.

    bench-harness/run.py joining --haypile PATH [--gib 10] [--rate 2000] [--gbit 1 2.5 10] [--rounds 3]

Each node is on a host of its own (`hosts.py`). They have one copy of each slot, and clients ask one of them for all keys. Every
round begins with the same files. Latency is taken in turns of five seconds, before and during the move.

What disk and network give is a plain copy under the same load: from each node's files through a TCP connection into a new file
on the fourth host, all at once and past the kernel's cache. What clients notice of that is shown, too.
"""
import argparse
import contextlib
import json
import mmap
import os
import secrets
import shutil
import socket
import statistics
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from hosts import Host, inside, network
from rows import spread

MIB = 1 << 20
PORT = 9221
ADMIN_PORT = 9222
VALUE_BYTES = 1000
PLAIN_COPY_MIB = 900
WAIT_MAX_S = 600


class Cluster:
    """Nodes whose data is below `directory`."""

    def __init__(self, haypile: str, hosts: list[Host], directory: Path) -> None:
        self.haypile = haypile
        self.hosts = hosts
        self.directory = directory
        self.url = f"haypile://{','.join(f'{host.address}:{PORT}' for host in hosts[:3])}/joining"
        self.nodes: list[subprocess.Popen[bytes]] = []

    def start_node(self) -> None:
        number = len(self.nodes)
        host = self.hosts[number]
        where = ["--bind", host.address, "--port", str(PORT), "--admin-bind", host.address, "--admin-port", str(ADMIN_PORT)]
        flags = ["--cores", "1", "--memory-budget", "256MiB", "--cluster", self.url, "--cluster-copies", "1", "--protected-mode", "no"]
        # The move that is measured is ordered by hand, and must not begin by itself.
        flags += ["--cluster-rebalance", "no"]
        with inside(host.name), (self.directory / f"{number}.log").open("w") as log:
            command = [self.haypile, "server", *where, *flags, "--data-dir", str(self.directory / str(number))]
            self.nodes.append(subprocess.Popen(command, stderr=log))

    def order(self, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([self.haypile, "cluster", *words, self.url], capture_output=True, text=True, check=False)

    def waiting(self, pause_s: float) -> Iterator[None]:
        """Again and again, while all nodes live."""
        until = time.monotonic() + WAIT_MAX_S
        while time.monotonic() < until:
            yield
            time.sleep(pause_s)
            for number, node in enumerate(self.nodes):
                if node.poll() is not None:
                    raise SystemExit((self.directory / f"{number}.log").read_text())
        raise SystemExit(f"the cluster does not get on:\n{self.order('status').stdout}")

    def await_compactions(self) -> None:
        """Waits until no compaction runs: those of the loading are no part of the move."""
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        for host in self.hosts[:len(self.nodes)]:
            for _ in self.waiting(1):
                with direct.open(f"http://{host.address}:{ADMIN_PORT}/metrics") as metrics:
                    lines = metrics.read().decode().splitlines()
                if all(line.endswith(" 0") for line in lines if line.startswith("haypile_running_compactions{")):
                    break

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """The first three nodes serve."""
        try:
            for _ in range(3):
                self.start_node()
            next(None for _ in self.waiting(0.3) if self.order("status").returncode == 0)
            self.await_compactions()
            yield
        finally:
            for node in self.nodes:
                node.terminate()
            while self.nodes:
                self.nodes.pop().wait()


class Load:
    """Reads and writes of keys all over the cluster."""

    def __init__(self, options: argparse.Namespace, host: Host) -> None:
        keys = int(options.gib * 1024 * MIB / VALUE_BYTES)
        values = ["-r", str(keys), "-d", str(VALUE_BYTES), "--random-values"]
        self.command = [options.haypile, "bench", "-q", "-h", host.address, "-p", str(PORT), *values]
        self.rate = options.rate

    def fill(self) -> None:
        subprocess.run([*self.command, "-t", "load", "-P", "16"], check=True, capture_output=True)

    def turn(self) -> float:
        """The latency that one of a thousand operations exceeds, in milliseconds."""
        # With the same numbers again, it would read what the last turn has cached.
        words = ["-t", "mixed", "--rate", str(self.rate), "--seconds", "5", "--seed", str(secrets.randbits(60))]
        with tempfile.NamedTemporaryFile("r") as output:
            subprocess.run([*self.command, *words, "--json", output.name], check=True, capture_output=True)
            (outcome,) = json.load(output)["run"]["outcomes"]
        return float(outcome["latency"]["p999_us"]) / 1000

    @contextlib.contextmanager
    def meanwhile(self) -> Iterator[list[float]]:
        """One turn after the other while it is entered. Gives their latencies."""
        found: list[float] = []
        is_over = False

        def run() -> None:
            while not is_over:
                found.append(self.turn())

        with ThreadPoolExecutor() as pool:
            running = pool.submit(run)
            try:
                yield found
            finally:
                is_over = True
            running.result()


def send_files(host: Host, directory: Path, mib: int, to: tuple[str, int]) -> None:
    """Sends so much of a node's sorted files."""
    piece = mmap.mmap(-1, MIB)
    with inside(host.name), socket.create_connection(to) as there:
        for path in directory.glob("shard-*/db/*.sst"):
            # A compaction may have replaced it.
            with contextlib.suppress(FileNotFoundError), open(os.open(path, os.O_RDONLY | os.O_DIRECT), "rb", 0) as file:
                while mib > 0 and file.readinto(piece) == MIB:
                    there.sendall(piece)
                    mib -= 1
    if mib > 0:
        raise SystemExit(f"{directory} has too few files")


def receive_file(listener: socket.socket, path: Path) -> None:
    piece = mmap.mmap(-1, MIB)
    with listener, listener.accept()[0] as there, open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_DIRECT), "wb", 0) as file:
        while there.recv_into(piece, MIB, socket.MSG_WAITALL):
            file.write(piece)
        os.fsync(file.fileno())


def copy_plainly(cluster: Cluster, mib: float) -> float:
    """What disk and network give: MiB a second."""
    *old, new = cluster.hosts
    each = int(mib / len(old))
    began = time.monotonic()
    with ThreadPoolExecutor(2 * len(old)) as pool:
        jobs = []
        for number, host in enumerate(old):
            with inside(new.name):
                listener = socket.create_server((new.address, 0))
            jobs.append(pool.submit(send_files, host, cluster.directory / str(number), each, listener.getsockname()))
            jobs.append(pool.submit(receive_file, listener, cluster.directory / f"copy-{number}"))
        for job in jobs:
            job.result()
    return len(old) * each / (time.monotonic() - began)


class Round(NamedTuple):
    """MiB a second, and p99.9 of the turns."""

    moved: float
    plain: float
    before: list[float]
    during: list[float]
    before_plain: list[float]
    during_plain: list[float]


def move(cluster: Cluster, load: Load, mib: float) -> Round:
    cluster.start_node()
    next(None for _ in cluster.waiting(0.5) if cluster.hosts[3].address in cluster.order("status").stdout)
    # The first turn brings indexes and filters into memory.
    before = [load.turn() for _ in range(4)][1:]
    with load.meanwhile() as during:
        began = time.monotonic()
        cluster.order("rebalance", "--yes").check_returncode()
        # The node that leads sees the order only when it looks next. Each question takes CPU time from the nodes.
        time.sleep(2)
        next(None for _ in cluster.waiting(0.25) if "are being spread" not in cluster.order("status").stdout)
        took = time.monotonic() - began
    cluster.await_compactions()
    before_plain = [load.turn() for _ in range(3)][1:]
    with load.meanwhile() as during_plain:
        plain = copy_plainly(cluster, min(mib, PLAIN_COPY_MIB))
    return Round(mib / took, plain, before, during, before_plain, during_plain)


def link_or_copy(source: str, to: str) -> None:
    """Sorted files never change."""
    if source.endswith(".sst"):
        os.link(source, to)
    else:
        shutil.copy(source, to)


def report(gbit: float, rounds: list[Round]) -> None:
    before, during = [turn for of in rounds for turn in of.before], [turn for of in rounds for turn in of.during]
    before_plain = statistics.median(turn for of in rounds for turn in of.before_plain)
    during_plain = statistics.median(turn for of in rounds for turn in of.during_plain)
    ratio = spread([of.moved / of.plain for of in rounds], 2)
    print(f"{gbit:g} Gbit/s: {spread([of.moved for of in rounds], 0)} MiB a second, "
          f"{ratio} of a plain copy's {spread([of.plain for of in rounds], 0)}; p99.9 {spread(during, 1)} ms, "
          f"{statistics.median(during) / statistics.median(before):.2f} times the {spread(before, 1)} before; "
          f"with the plain copy {during_plain:.1f} ms, {during_plain / before_plain:.2f} times that before it", flush=True)


def measure(options: argparse.Namespace, hosts: list[Host], directory: Path) -> None:
    load = Load(options, hosts[0])
    filled = Cluster(options.haypile, hosts, directory / "filled")
    filled.directory.mkdir()
    with filled.running():
        load.fill()
        filled.await_compactions()
    # The last memtables have come into files at the stop.
    with filled.running():
        time.sleep(3)
        filled.await_compactions()
    rounds: dict[float, list[Round]] = {gbit: [] for gbit in options.gbit}
    for gbit in options.gbit * options.rounds:
        for host in hosts:
            host.set_speed(gbit)
        cluster = Cluster(options.haypile, hosts, directory / "round")
        shutil.copytree(filled.directory, cluster.directory, copy_function=link_or_copy)
        os.sync()
        with cluster.running():
            rounds[gbit].append(move(cluster, load, options.gib * 1024 / 4))
        shutil.rmtree(cluster.directory)
        report(gbit, rounds[gbit][-1:])
    print("All rounds:")
    for gbit, of in rounds.items():
        report(gbit, of)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--gib", type=float, default=10, help="the data")
    parser.add_argument("--rate", type=int, default=2000, help="operations a second")
    parser.add_argument("--gbit", type=float, nargs="+", default=[1, 2.5, 10], help="speeds of the links, one after the other")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with network(4) as hosts, tempfile.TemporaryDirectory(prefix="haypile-joining-") as directory:
        measure(options, hosts, Path(directory))


if __name__ == "__main__":
    main()
