"""What a GET costs that one node has another one run, beside a GET sent to the right node: CPU time of both nodes.

    bench-harness/run.py forwarding --haypile PATH [--rounds 5]
"""
import argparse
import os
import statistics
import subprocess
import tempfile
from pathlib import Path

from rows import spread
from servers import Server

KEYS = 100_000


def cpu_us(pid: int | str) -> float:
    """The CPU time of a process, or of a thread: `PID/task/ID`."""
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) * 1e6 / os.sysconf("SC_CLK_TCK")


class Node(Server):
    """A node in sharding mode, on one core."""

    def __init__(self, binary: str, directory: Path) -> None:
        flags = ["--cores", "1", "--shards", "1", "--instance-mode", "sharding", "--slot-forward", "yes"]
        super().__init__([binary, "server", "--admin-bind", "", "--data-dir", str(directory), *flags])

    def load(self, test: str, count: int, pipeline: int) -> None:
        options = ["-t", test, "-n", str(count), "-r", str(KEYS), "-P", str(pipeline), "-q"]
        subprocess.run(["redis-benchmark", "-p", self.port, *options], capture_output=True, check=True)


def measure(nodes: list[Node], asked: Node, count: int, pipeline: int) -> float:
    """Microseconds of CPU for an operation, of all nodes together."""
    before = sum(cpu_us(node.process.pid) for node in nodes)
    asked.load("get", count, pipeline)
    return (sum(cpu_us(node.process.pid) for node in nodes) - before) / count


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        nodes = [Node(options.haypile, Path(directory, name)) for name in ("asked", "owner")]
        try:
            asked, owner = nodes
            for order in ("ADDSLOTS 0-1023", f"MIGRATESLOT 0-1023 127.0.0.1 {owner.port}"):
                if (said := asked.call("PKCLUSTER", *order.split())) != "OK":
                    raise SystemExit(f"{order}: {said}")
            owner.load("set", 2 * KEYS, 16)
            for pipeline, count in ((1, 60_000), (16, 400_000)):
                pairs = [
                    (measure(nodes, owner, count, pipeline), measure(nodes, asked, count, pipeline))
                    for _ in range(options.rounds)
                ]
                ratios = [forwarded / direct for direct, forwarded in pairs]
                direct, forwarded = (statistics.median(side) for side in zip(*pairs, strict=True))
                print(f"pipeline {pipeline}: {forwarded:.1f} us forwarded, {direct:.1f} us direct, ratio {spread(ratios, 2)}")
        finally:
            for node in nodes:
                node.close()


if __name__ == "__main__":
    main()
