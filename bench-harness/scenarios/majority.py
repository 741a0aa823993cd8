"""What it costs that a majority has each write before it is answered: clusters of three nodes, with and without asynchronous
copies, under the same load. One runs at a time.

    bench-harness/run.py majority --haypile PATH [--rate 10000] [--seconds 15] [--rounds 5]

All keys belong to one primary, and clients ask it directly. CPU is that of the primary.
"""
import argparse
import csv
import json
import os
import re
import statistics
import subprocess
import tempfile
from pathlib import Path

from forwarding import cpu_us

CLUSTER = Path(__file__).parents[2] / ".ci" / "cluster"
PORT = 7101
KINDS = ["async", "majority"]


def ask(port: int, *words: str) -> str:
    command = ["redis-cli", "--csv", "-p", str(port), *words]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


def start(haypile: str, port: int, *arguments: str) -> tuple[subprocess.Popen[str], str]:
    """Starts a cluster of three nodes, from this port on; returns it when it serves, and what names it."""
    environment = {**os.environ, "PORT": str(port)}
    command = [str(CLUSTER), haypile, *arguments]
    cluster = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True)
    assert cluster.stdout
    url = ""
    for line in cluster.stdout:
        if found := re.search(r"cluster status (\S+)", line):
            url = found[1]
        if "Ctrl-C" in line:
            # The scenarios choose their keys by CLUSTER SLOTS. Earlier versions always answer that, and lack this
            # subcommand.
            subprocess.run([haypile, "cluster", "set", "--topology", "shown", "--yes", url], capture_output=True, check=False)
            return cluster, url
    raise SystemExit("a cluster does not start")


def own_key(port: int) -> str:
    """What all keys of a turn begin with, so that this node is their primary."""
    # For each range its ends, then address, port, id and metadata of its primary.
    fields = next(csv.reader([ask(port, "CLUSTER", "SLOTS")]))
    ranges = zip(fields[0::6], fields[1::6], fields[3::6], strict=True)
    first, last = next((int(first), int(last)) for first, last, node in ranges if node == str(port))
    tags = (f"{{{number}}}" for number in range(10_000))
    return next(tag for tag in tags if first <= int(ask(port, "CLUSTER", "KEYSLOT", tag)) <= last)


def turn(haypile: str, consistency: str, load: list[str]) -> tuple[float, float, float]:
    """The primary's CPU for a write, p50 and p99, in microseconds."""
    cluster, _ = start(haypile, PORT, "--cluster-consistency", consistency)
    try:
        write = ["SET", f"{own_key(PORT)}:__rand_int__", "__data__"]
        pid = ask(PORT, "INFO", "server").split("process_id:")[1].split()[0]
        with tempfile.NamedTemporaryFile("r") as output:
            before = cpu_us(pid)
            subprocess.run([haypile, *load, "-p", str(PORT), "--json", output.name, "--", *write], check=True, capture_output=True)
            used = cpu_us(pid) - before
            (outcome,) = json.load(output)["run"]["outcomes"]
        return used / outcome["operations"], outcome["latency"]["p50_us"], outcome["latency"]["p99_us"]
    finally:
        cluster.terminate()
        cluster.wait()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--rate", default="10000", help="writes a second")
    parser.add_argument("--seconds", default="15")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    load = ["bench", "-q", "--rate", options.rate, "--seconds", options.seconds, "-r", "100000"]
    rounds = [{kind: turn(options.haypile, kind, load) for kind in KINDS} for _ in range(options.rounds)]
    for kind in KINDS:
        cpu, p50, p99 = (statistics.median(of[kind][at] for of in rounds) for at in range(3))
        print(f"{kind}: {cpu:.1f} us of CPU, p50 {p50 / 1000:.2f} ms, p99 {p99 / 1000:.2f} ms")
    ratios = sorted(of["majority"][0] / of["async"][0] for of in rounds)
    print(f"CPU, ratio: {statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})")


if __name__ == "__main__":
    main()
