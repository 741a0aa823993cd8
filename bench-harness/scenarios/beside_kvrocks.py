"""CPU time per operation beside Kvrocks, with 256 MiB for each server and ten times as much data.

    bench-harness/run.py beside-kvrocks --haypile PATH --kvrocks PATH [--json FILE] [--write] [LOAD ...]
    bench-harness/run.py beside-kvrocks --from FILE --write
    bench-harness/run.py beside-kvrocks --haypile PATH --perf FILE LOAD

It fills both servers with strings, hashes, sorted sets and lists, and then runs each load on them in turns. Their table files
are kept out of the page cache, and a turn lasts until the server's background work has ended. bench-harness/README.md has the
method. It needs about 10 GB of disk.
"""

import argparse
import contextlib
import ctypes
import dataclasses
import datetime
import json
import math
import os
import secrets
import shlex
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import report
from kvrocks_loads import Data, Load, Shape
from kvrocks_results import HEAD, Results, Row, Turn, publish, read, require_standard
from servers import Server

BUDGET_MIB = 256
EVICT_EVERY_S = 0.2
# A server is at rest when it has used no more than this share of one CPU for so long.
REST_SHARE, REST_S = 0.04, 0.5
LONGEST_UNREST_S = 600


def haypile_options(budget_mib: int) -> list[str]:
    return ["--memory-budget", f"{budget_mib}MiB", "--admin-bind", ""]


def kvrocks_settings(budget_mib: int) -> dict[str, str | int]:
    """The block cache and three memtables add up to haypile's budget. bench-harness/README.md explains the others."""
    return {
        "bind": "127.0.0.1",
        "workers": 8,
        "rocksdb.block_cache_size": budget_mib * 5 // 8,
        "rocksdb.write_buffer_size": budget_mib // 8,
        "rocksdb.max_write_buffer_number": 3,
        "rocksdb.compression": "lz4",
        "rocksdb.wal_size_limit_mb": 1024,
    }


def table_files(directory: Path) -> list[Path]:
    return [Path(folder, name) for folder, _, names in os.walk(directory) for name in names if name.endswith((".sst", ".blob"))]


def evict(directory: Path) -> None:
    for path in table_files(directory):
        # A compaction may have deleted it.
        with contextlib.suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@contextlib.contextmanager
def uncached(directory: Path) -> Iterator[None]:
    """Otherwise the kernel would lend the server all the free memory of the machine."""
    ended = threading.Event()

    def keep_evicting() -> None:
        while not ended.wait(EVICT_EVERY_S):
            evict(directory)

    evict(directory)
    thread = threading.Thread(target=keep_evicting)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


class Side(Server):
    """One of the two servers, with its data in `directory`."""

    def __init__(self, directory: Path, options: argparse.Namespace, budget_mib: int) -> None:
        self.directory = directory
        self.bench = [options.haypile, "bench", "-q"]
        # Short runs are for trying things out, and should not consist of waiting.
        self.rest_s = min(REST_S, options.seconds)
        directory.mkdir(parents=True, exist_ok=True)
        if directory.name == "haypile":
            super().__init__([options.haypile, "server", *haypile_options(budget_mib), "--data-dir", str(directory)])
        else:
            settings = directory.with_suffix(".conf")
            settings.write_text("".join(f"{key} {value}\n" for key, value in kvrocks_settings(budget_mib).items()))
            super().__init__([options.kvrocks, "-c", str(settings), "--dir", str(directory)])

    def cpu_s(self) -> float:
        """Of all its threads, also those that have ended. /proc has it only in hundredths of a second."""
        clock = ctypes.c_int()
        if self.process.poll() is not None or ctypes.CDLL(None).clock_getcpuclockid(self.process.pid, ctypes.byref(clock)) != 0:
            raise SystemExit(f"{self.directory.name} has ended")
        return time.clock_gettime(clock.value)

    def proc(self, file: str, name: str) -> int:
        lines = Path(f"/proc/{self.process.pid}/{file}").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(f"{name}:"))

    def used(self) -> Turn:
        return {"cpu_us": self.cpu_s() * 1e6, "read_bytes": self.proc("io", "read_bytes"), "written_bytes": self.proc("io", "write_bytes")}

    def come_to_rest(self) -> None:
        deadline = time.monotonic() + LONGEST_UNREST_S
        while time.monotonic() < deadline:
            before = self.cpu_s()
            time.sleep(self.rest_s)
            if self.cpu_s() - before <= REST_SHARE * self.rest_s:
                return
        raise SystemExit(f"{self.directory.name} does not come to rest")

    def files_mib(self) -> int:
        size = 0
        for path in table_files(self.directory):
            with contextlib.suppress(FileNotFoundError):
                size += path.stat().st_size
        return size >> 20

    def turn(self, load: Load, *words: str, under: tuple[str, ...] = ()) -> Turn:
        """Runs a load, as the child of the command `under` if there is one."""
        with tempfile.NamedTemporaryFile("r") as output, uncached(self.directory):
            before = self.used()
            command = [*under, *self.bench, "-p", self.port, "--json", output.name, *words, *load.words]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            if done.returncode != 0:
                raise SystemExit(f"{load.title} failed on {self.directory.name}:\n{done.stdout}{done.stderr}")
            self.come_to_rest()
            after = self.used()
            (outcome,) = json.load(output)["run"]["outcomes"]
        if load.check and (answer := self.call(*load.check[0])) != str(load.check[1]):
            raise SystemExit(f"{self.directory.name} answers {' '.join(load.check[0])} with {answer}, not {load.check[1]}")
        operations = outcome["operations"]
        costs = {figure: (after[figure] - before[figure]) / operations for figure in before}
        return {**costs, "per_second": operations / outcome["seconds"], "p99_ms": outcome["latency"]["p99_us"] / 1000}


@contextlib.contextmanager
def running(directory: Path, options: argparse.Namespace, budget_mib: int = BUDGET_MIB) -> Iterator[Side]:
    side = Side(directory, options, budget_mib)
    try:
        # What a start on old data compacts belongs to no load.
        side.come_to_rest()
        yield side
    finally:
        side.close()


def is_filled(directory: Path, shape: Shape) -> bool:
    mark = directory.with_suffix(".filled")
    if not directory.exists() or not any(directory.iterdir()):
        mark.unlink(missing_ok=True)
        return False
    if not mark.exists():
        raise SystemExit(f"{directory} is neither empty nor completely filled by this scenario: choose another --dir")
    if json.loads(mark.read_text()) != dataclasses.asdict(shape):
        raise SystemExit(f"{directory} was filled with other options: {mark.read_text()}")
    return True


def mark_filled(side: Side, shape: Shape) -> None:
    side.directory.with_suffix(".filled").write_text(json.dumps(dataclasses.asdict(shape)))


def new_seed() -> list[str]:
    """With the keys of an earlier round or run, a server would read what it has cached."""
    return ["--seed", str(secrets.randbits(60))]


def show(row: Row) -> None:
    print(f"| {' | '.join(row.cells())} |", flush=True)


def in_turns(sides: list[Side], name: str, load: Load, rounds: int, *words: str) -> Row:
    row = Row(name, load.title, [], [])
    order = list(zip(sides, (row.haypile, row.kvrocks), strict=True))
    for _ in range(rounds):
        seed = new_seed()
        for side, turns in order:
            turns.append(side.turn(load, *seed, *words))
        # A slow drift of the machine then affects both alike.
        order.reverse()
    show(row)
    return row


def setup(options: argparse.Namespace) -> dict[str, str]:
    # Outside a checkout there is no commit, which is no reason not to measure.
    commit = subprocess.getoutput(f"git -C {shlex.quote(str(report.ROOT))} rev-parse --short=8 HEAD 2>/dev/null")
    version = subprocess.run([options.kvrocks, "--version"], capture_output=True, text=True, check=True).stdout
    return {
        "Commit": commit or "unknown",
        "Date": datetime.datetime.now(datetime.UTC).date().isoformat(),
        "Machine": report.this_machine(),
        "Kvrocks": next((word for word in version.split() if word[0].isdigit()), "unknown"),
        "Rounds": f"{options.rounds}, of {options.seconds:g} s for each server",
    }


def compare(options: argparse.Namespace, shape: Shape, directory: Path) -> Results:
    data, ours, theirs = Data(shape), directory / "haypile", directory / "kvrocks"
    filled = is_filled(ours, shape)
    if is_filled(theirs, shape) != filled:
        raise SystemExit(f"{directory} has the data of only one server: choose another --dir")
    fills, loads = {} if filled else data.fills(), data.loads()
    names = options.loads or list(loads)
    if options.write:
        require_standard(shape, [*fills, *names])
    results = Results(shape, setup(options))
    with running(ours, options) as haypile, running(theirs, options) as kvrocks:
        sides = [haypile, kvrocks]
        print(report.table(HEAD, []), flush=True)
        results.fills = [in_turns(sides, name, fill, 1) for name, fill in fills.items()]
        for side in sides:
            mark_filled(side, shape)
        results.loads = [in_turns(sides, name, loads[name], options.rounds, "--seconds", str(options.seconds)) for name in names]
        results.resident_mib = [side.proc("status", "VmHWM") >> 10 for side in sides]
        results.files_mib = [side.files_mib() for side in sides]
    return results


def profile(options: argparse.Namespace, shape: Shape, directory: Path) -> None:
    data = Data(shape)
    fills = {} if is_filled(directory / "haypile", shape) else data.fills()
    load, seconds = data.loads()[options.loads[0]], ["--seconds", str(options.seconds)]
    with running(directory / "haypile", options) as side:
        for fill in fills.values():
            side.turn(fill, *new_seed())
        mark_filled(side, shape)
        # The first turn fills the server's caches.
        side.turn(load, *new_seed(), *seconds)
        perf = ("perf", "record", "-q", "-F", "299", "--call-graph", "dwarf,16384", "-p", str(side.process.pid), "-o", str(options.perf), "--")
        side.turn(load, *new_seed(), *seconds, under=perf)
    print(f"server: haypile server {shlex.join(haypile_options(BUDGET_MIB))}\nload:   haypile bench {' '.join(load.words)}")


def positive(text: str) -> float:
    if not 0 < (number := float(text)) < math.inf:
        raise argparse.ArgumentTypeError(f"{text} is not a number above 0")
    return number


def parse() -> argparse.Namespace:
    names = list(Data(Shape()).loads())
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", help="the binary")
    parser.add_argument("--kvrocks", default="kvrocks", help="the server to compare with")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=positive, default=3, help="for each server in a round")
    parser.add_argument("--dir", type=Path, help="keep the data here; what an earlier run has filled is used again")
    parser.add_argument("--scale", type=positive, default=1, help="so many times as many keys, with the same memory")
    parser.add_argument("--collections", type=positive, default=1, metavar="FACTOR", help="so many times as large, and correspondingly fewer")
    parser.add_argument("--incompressible", action="store_true", help="values are all random, instead of half")
    parser.add_argument("--json", type=Path, metavar="FILE", help="save the figures of every round")
    parser.add_argument("--from", dest="saved", type=Path, metavar="FILE", help="take the figures that --json has saved, and measure nothing")
    parser.add_argument("--write", action="store_true", help="update docs/benchmarks.md, docs/kvrocks.svg and README.md")
    parser.add_argument("--perf", type=Path, metavar="FILE", help="compare nothing, but record haypile under one load with perf")
    parser.add_argument("loads", nargs="*", metavar="LOAD", help=f"by default all: {', '.join(names)}")
    options = parser.parse_args()
    if unknown := [name for name in options.loads if name not in names]:
        parser.error(f"there is no load {unknown[0]!r}; there are {', '.join(names)}")
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    if options.perf and (len(options.loads) != 1 or options.write or options.json or options.saved):
        parser.error("--perf takes exactly one load, and has no figures for --write, --json or --from")
    if options.json and not options.json.parent.is_dir():
        parser.error(f"--json: there is no directory {options.json.parent}")
    if not options.saved:
        if not options.haypile:
            parser.error("--haypile or --from is required")
        for program in (options.haypile, "redis-cli", "perf" if options.perf else options.kvrocks):
            if not shutil.which(program):
                parser.error(f"there is no program {program}")
    return options


def main() -> None:
    options = parse()
    if options.saved:
        results = read(options.saved)
        print(report.table(HEAD, [row.cells() for row in results.fills + results.loads]))
    else:
        shape = Shape(options.scale, options.collections, options.incompressible)
        with tempfile.TemporaryDirectory(prefix="haypile-bench-") as temporary:
            directory = (options.dir or Path(temporary)).resolve()
            if options.perf:
                profile(options, shape, directory)
                return
            results = compare(options, shape, directory)
    print(f"\n{results.summary()}")
    if options.json:
        options.json.write_text(json.dumps(dataclasses.asdict(results), indent=1) + "\n")
    if options.write:
        publish(results)


if __name__ == "__main__":
    main()
