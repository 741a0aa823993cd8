"""Data that is larger than the memory budget: what clients notice, what reads from disk cost, and how long a start takes.

    bench-harness/run.py beyond-memory --haypile PATH latency [--seconds 60] [--rounds 3]
    bench-harness/run.py beyond-memory --haypile PATH cold [--seconds 10] [--rounds 3]
    bench-harness/run.py beyond-memory --haypile PATH log [--rate 12000] [--seconds 10] [--rounds 3] [--other PATH]
    bench-harness/run.py beyond-memory --haypile PATH start [--rounds 3]

`latency`: half reads and half writes at a steady rate, beside a redis-server that has the same data in memory. Compared are
the seconds in which the host has let the CPUs run, which takes root.
`cold`: GETs of random keys, beside fio's random reads of 4 KiB from a file on the same disk, as many at a time. In each round
with none of the server's files in the kernel's cache, without and with `direct-reads`, and then with all of them there.
What a busy disk does to any server on this machine shows a redis-server that reads none, while fio does.
`log`: the load of `latency` over few keys, beside redis-server and any `--other` haypile. Meanwhile the kernel drops what it
can of their logs, as it does when it is short of memory, and fio keeps the disk busy with reads.
`start`: writes for longer than the log is kept for a start, then SIGKILL, and the time until the next start answers.
"""
import argparse
import contextlib
import json
import os
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from kvrocks_loads import Load
from rows import new_seed, spread
from servers import LOGGED, Side
from stops import Stops

MIB = 1 << 20
VALUE_BYTES = 1000
CONNECTIONS = 50


class Server(Side):
    """A server of its own, whose command ends with its data directory."""

    def __init__(self, name: str, command: list[str], haypile: str) -> None:
        super().__init__(command, Path(command[-1]), [haypile, "bench", "-q", "-d", str(VALUE_BYTES), "--random-values"], rest_s=2)
        self.name = name

    def load(self, keys: int) -> None:
        self.outcome("-t", "load", "-r", str(keys), "-P", "16")

    def outcome(self, *words: str) -> dict[str, Any]:
        return self.run(Load("a load", list(words)), *new_seed())


def command_of(binary: str, options: argparse.Namespace, data: Path, *more: str) -> list[str]:
    return [binary, "server", "--admin-bind", "", "--cores", "1", "--memory-budget", f"{options.budget_mib}MiB", *more, "--data-dir", str(data)]


def haypile(options: argparse.Namespace, directory: Path, *more: str) -> Server:
    return Server("haypile", command_of(options.haypile, options, directory / "haypile", *more), options.haypile)


def redis(options: argparse.Namespace, directory: Path) -> Server:
    flags = [*LOGGED, "--dir", str(directory)]
    return Server("redis", ["redis-server", *flags], options.haypile)


def keys(options: argparse.Namespace, times: float) -> int:
    return int(options.budget_mib * times * MIB / VALUE_BYTES)


def latency(options: argparse.Namespace, directory: Path) -> None:
    servers = [redis(options, directory), haypile(options, directory)]
    try:
        count = keys(options, 2.5)
        for server in servers:
            server.load(count)
        time.sleep(5)
        quiet: dict[str, list[dict[str, float]]] = {server.name: [] for server in servers}
        words = ["-t", "ycsb-a", "-r", str(count), "--rate", str(options.rate), "--seconds", str(options.seconds), "-c", str(CONNECTIONS)]
        for _ in range(options.rounds):
            for server in servers:
                with Stops() as stops:
                    outcome = server.outcome(*words)
                seconds = stops.quiet(outcome)
                quiet[server.name] += seconds
                took = outcome["latency"]
                print(f"{server.name}: p50 {took['p50_us']} us, p99 {took['p99_us']}, p99.9 {took['p999_us']}, longest "
                      f"{took['max_us'] / 1000:.0f} ms; the CPUs ran in {len(seconds)} of {len(outcome['series'])} seconds", flush=True)
        if not all(quiet.values()):
            raise SystemExit("the host has not let the CPUs run for a whole second: there is nothing to compare")
        for percentile in ("p50_us", "p99_us", "p999_us", "max_us"):
            theirs, ours = (statistics.median(second[percentile] for second in quiet[server.name]) for server in servers)
            print(f"{percentile[:-3]} of a second in which they ran: {ours:.0f} us, {ours / theirs:.2f} times redis-server's")
        for name, seconds in quiet.items():
            print(f"{name}: the longest in {len(seconds)} such seconds {max(second['max_us'] for second in seconds) / 1000:.1f} ms")
        print(f"resident: {servers[1].resident_mib() / options.budget_mib:.2f} of the budget")
    finally:
        for server in servers:
            server.close()


def device(options: argparse.Namespace, directory: Path) -> tuple[float, float, float]:
    """Random reads of 4 KiB in a second; in microseconds, the time that one of a hundred exceeds, and fio's CPU for each."""
    fio = ["fio", "--name=reads", f"--filename={directory / 'device'}", "--size=4G", "--direct=1", "--rw=randread", "--bs=4k"]
    depth = ["--ioengine=io_uring", f"--iodepth={CONNECTIONS}", "--time_based", f"--runtime={options.seconds}"]
    done = subprocess.run([*fio, *depth, "--output-format=json"], check=True, capture_output=True, text=True)
    (job,) = json.loads(done.stdout)["jobs"]
    read, busy = job["read"], (job["usr_cpu"] + job["sys_cpu"]) / 100
    return read["iops"], read["clat_ns"]["percentile"]["99.000000"] / 1000, busy * 1e6 / read["iops"]


def get(server: Server, count: int, seconds: int) -> tuple[float, float, float]:
    """As `device`, for GETs of so many keys."""
    before = server.cpu_s()
    outcome = server.outcome("-t", "get", "-r", str(count), "-c", str(CONNECTIONS), "--seconds", str(seconds))
    used = (server.cpu_s() - before) * 1e6 / outcome["operations"]
    return outcome["operations"] / outcome["seconds"], outcome["latency"]["p99_us"], used


def set_kernel_cache(paths: Iterable[Path], is_full: bool) -> None:
    """Brings these files into the kernel's cache, or takes them out."""
    for path in paths:
        # The server may have deleted it.
        with contextlib.suppress(FileNotFoundError), path.open("rb", 0) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            while is_full and file.read(MIB):
                pass


def cold(options: argparse.Namespace, directory: Path) -> None:
    count = keys(options, 10)
    with contextlib.closing(haypile(options, directory)) as server:
        server.load(count)
    # For the compactions of the last memtables.
    with contextlib.closing(haypile(options, directory)) as server:
        server.come_to_rest()
    sources = {"the disk, through the kernel's cache": ("no", False), "the disk, directly": ("yes", False), "the kernel's cache": ("no", True)}
    for _ in range(options.rounds):
        reads, slowest, read_us = device(options, directory)
        with contextlib.closing(haypile(options, directory)) as server:
            get(server, 1000, 1)
            print(f"the least: {get(server, 1000, 1)[2]:.1f} us of CPU for a GET from memory, and fio's {read_us:.1f} for a read")
        with contextlib.closing(redis(options, directory)) as server, ThreadPoolExecutor() as beside:
            server.load(1000)
            alone = get(server, 1000, 1)[1]
            reading = beside.submit(device, options, directory)
            p99 = get(server, 1000, options.seconds)[1]
            reading.result()
            print(f"redis-server from memory: p99 {alone / slowest:.1f} times the disk's, and {p99 / slowest:.1f} times while fio reads")
        for source, (direct_reads, is_cached) in sources.items():
            with contextlib.closing(haypile(options, directory, "--direct-reads", direct_reads)) as server:
                # Until the server's own caches are full.
                get(server, count, 3)
                set_kernel_cache(directory.glob("haypile/shard-*/db/*.sst"), is_cached)
                rate, p99, used = get(server, count, options.seconds)
                print(f"from {source}: {rate:.0f} GETs a second, {rate / reads:.2f} of the disk's reads; {used:.1f} us of CPU each; "
                      f"p99 {p99 / 1000:.2f} ms, {p99 / slowest:.1f} times the disk's; "
                      f"resident: {server.resident_mib() / options.budget_mib:.2f} of the budget", flush=True)


def log(options: argparse.Namespace, directory: Path) -> None:
    fio = ["fio", "--name=reads", f"--filename={directory / 'device'}", "--size=1G", "--direct=1", "--rw=randread", "--bs=256k"]
    depth = ["--ioengine=io_uring", "--iodepth=16", "--time_based", "--runtime=1d"]
    words = ["-t", "ycsb-a", "-r", "10000", "--rate", str(options.rate), "--seconds", str(options.seconds), "-c", str(CONNECTIONS)]
    with contextlib.ExitStack() as stack, ThreadPoolExecutor() as pool:
        servers = [stack.enter_context(contextlib.closing(make(options, directory))) for make in (redis, haypile)]
        if options.other:
            other = Server("other", command_of(options.other, options, directory / "other"), options.haypile)
            servers.append(stack.enter_context(contextlib.closing(other)))
        for server in servers:
            server.load(10_000)
        subprocess.run([*fio, "--create_only=1"], check=True, capture_output=True)
        reading = stack.enter_context(subprocess.Popen([*fio, *depth], stdout=subprocess.DEVNULL))
        stack.callback(reading.terminate)
        found: dict[str, list[dict[str, float]]] = {server.name: [] for server in servers}
        for server in servers * options.rounds:
            running = pool.submit(server.outcome, *words)
            while not running.done():
                set_kernel_cache([*directory.glob("*/shard-*/*/*.log"), *directory.glob("appendonlydir/*.aof")], is_full=False)
                time.sleep(0.1)
            found[server.name].append(running.result()["latency"])
        if reading.poll() is not None:
            raise SystemExit("fio has ended: the disk was not busy")
    for name, rounds in found.items():
        for percentile in ("p50_us", "p99_us", "p999_us"):
            print(f"{name}: {percentile[:-3]} {spread([of[percentile] / 1000 for of in rounds], 2)} ms")


def start(options: argparse.Namespace, directory: Path) -> None:
    server = haypile(options, directory)
    try:
        count = keys(options, 2.5)
        server.load(count)
        for _ in range(options.rounds):
            server.outcome("-t", "set", "-r", str(count), "-P", "16", "--seconds", str(options.seconds))
            server.kill()
            began = time.monotonic()
            server.start()
            print(f"answers after {time.monotonic() - began:.1f} s; resident: {server.resident_mib() / options.budget_mib:.2f} of the budget")
    finally:
        server.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    measures = {"latency": latency, "cold": cold, "log": log, "start": start}
    parser.add_argument("what", choices=measures)
    parser.add_argument("--budget-mib", type=int, default=512)
    parser.add_argument("--rate", type=int, default=12_000, help="of `latency` and `log`: operations a second")
    parser.add_argument("--other", help="of `log`: another binary of haypile")
    parser.add_argument("--seconds", type=int, default=10)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="haypile-beyond-memory-"))
    try:
        measures[options.what](options, directory)
    finally:
        shutil.rmtree(directory)


if __name__ == "__main__":
    main()
