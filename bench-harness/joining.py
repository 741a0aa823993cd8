#!/usr/bin/env python3
"""A fourth node gets its share of a cluster's data under load: how fast, and what clients notice.

    python3 bench-harness/joining.py --haypile PATH [--gib 10] [--rate 2000]

The nodes have one copy of each slot, and clients ask one of them for all keys. Latency is taken in turns of five seconds,
before and during the move. Beside the move stand what the disk writes alone, and a plain copy of as many bytes under the same
load: from each node's files through a TCP connection into a new file, all at once and past the kernel's cache.
"""
import argparse
import contextlib
import json
import mmap
import os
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

from majority import ask, start

from transfer import MIB, write_file

PORT = 7501
VALUE_BYTES = 1000
FLAGS = ["--cluster-copies", "1"]


class Load:
    """Reads and writes of keys all over the cluster, at a steady rate."""

    def __init__(self, haypile: str, keys: int, rate: int) -> None:
        options = ["-q", "-t", "mixed", "--rate", str(rate), "--seconds", "5", "-r", str(keys), "-d", str(VALUE_BYTES)]
        self.command = [haypile, "bench", "-p", str(PORT), "--random-values", *options]
        self.turns = 0

    def turn(self) -> float:
        """The latency that one of a thousand operations exceeds, in milliseconds."""
        with tempfile.NamedTemporaryFile("r") as output:
            # With the same numbers again, it would read what the last turn has cached.
            self.turns += 1
            subprocess.run([*self.command, "--seed", str(self.turns << 32), "--json", output.name], check=True, capture_output=True)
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


def send_files(directory: Path, mib: int, port: int) -> None:
    """Sends so much of a node's sorted files."""
    piece = mmap.mmap(-1, MIB)
    with socket.create_connection(("127.0.0.1", port)) as there:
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


def copy_plainly(mib: float, to: Path) -> float:
    """What disk and network give: MiB a second."""
    each = int(mib / 3)
    directories = [Path(ask(PORT + node, "CONFIG", "GET", "dir").split('"')[3]) for node in range(3)]
    began = time.monotonic()
    with ThreadPoolExecutor(6) as pool:
        jobs = []
        for node, directory in enumerate(directories):
            listener = socket.create_server(("127.0.0.1", 0))
            jobs.append(pool.submit(send_files, directory, each, listener.getsockname()[1]))
            jobs.append(pool.submit(receive_file, listener, to / f"copy-{node}"))
        for job in jobs:
            job.result()
    return 3 * each / (time.monotonic() - began)


def await_compactions() -> None:
    """Waits until the nodes have brought into order what was loaded: that would go on for as long as it is not moved."""
    for node in range(3):
        url = f"http://127.0.0.1:{PORT + 10 + node}/metrics"
        while True:
            with urllib.request.urlopen(url) as metrics:
                lines = metrics.read().decode().splitlines()
            if all(line.endswith(" 0") for line in lines if line.startswith("haypile_running_compactions{")):
                break
            time.sleep(1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--gib", type=float, default=10, help="the data")
    parser.add_argument("--rate", type=int, default=2000, help="operations a second")
    options = parser.parse_args()
    new = Path(tempfile.mkdtemp())
    first, url = start(options.haypile, PORT, *FLAGS)
    nodes = [first]
    try:

        def cluster(*words: str) -> str:
            done = subprocess.run([options.haypile, "cluster", *words, url], capture_output=True, text=True, check=False)
            return done.stdout

        keys = int(options.gib * 1024 * MIB / VALUE_BYTES)
        fill = ["-q", "-t", "load", "-r", str(keys), "-d", str(VALUE_BYTES), "--random-values", "-P", "16"]
        subprocess.run([options.haypile, "bench", "-p", str(PORT), *fill], check=True, capture_output=True)
        await_compactions()
        load = Load(options.haypile, keys, options.rate)
        before = [load.turn() for _ in range(6)]
        with (new / "log").open("w") as log:
            flags = ["--port", str(PORT + 3), "--admin-bind", "", "--cores", "1", "--memory-budget", "256MiB"]
            joined = [options.haypile, "server", *flags, "--data-dir", str(new / "data"), "--cluster", url, *FLAGS]
            nodes.append(subprocess.Popen(joined, stderr=log, text=True))
        while str(PORT + 3) not in cluster("status"):
            time.sleep(0.5)
        with load.meanwhile() as during:
            began = time.monotonic()
            print(cluster("rebalance", "--yes"))
            # The node that leads sees the order only when it looks next. Each question takes CPU time from the nodes.
            while time.monotonic() - began < 2 or "are being spread" in cluster("status"):
                time.sleep(0.25)
            took = time.monotonic() - began
        moved = options.gib * 1024 / 4
        await_compactions()
        with load.meanwhile() as copying:
            plain = copy_plainly(moved, new)
        began = time.monotonic()
        write_file(new / "plain", 1024 * MIB)
        device = 1024 / (time.monotonic() - began)
        rate = moved / took
        print(f"{moved:.0f} MiB in {took:.1f} s: {rate:.0f} MiB a second")
        print(f"{rate / plain:.2f} of a plain copy ({plain:.0f}), {rate / device:.2f} of what the disk writes ({device:.0f})")
        for name, of in (("before", before), ("during", during), ("during the plain copy", copying)):
            print(f"p99.9 {name}: {statistics.median(of):.1f} ms ({min(of):.1f} to {max(of):.1f})")
    finally:
        for node in reversed(nodes):
            node.terminate()
            node.wait()
        shutil.rmtree(new)


if __name__ == "__main__":
    main()
