"""CPU time per operation beside Kvrocks, with 256 MiB for each server and ten times as much data.

    bench-harness/run.py beside-kvrocks --haypile PATH --kvrocks PATH [--json FILE] [LOAD ...]
    bench-harness/run.py beside-kvrocks --from FILE
    bench-harness/run.py beside-kvrocks --haypile PATH --perf FILE LOAD

It fills both servers with strings, hashes, sorted sets and lists, and then runs each load on them in turns. Their table files
are kept out of the page cache, and a turn lasts until the server's background work has ended. bench-harness/README.md has the
method. It needs about 10 GB of disk.
"""

import argparse
import contextlib
import dataclasses
import datetime
import json
import math
import os
import platform
import re
import shlex
import shutil
import statistics
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from kvrocks_loads import Data, Load, Shape
from rows import Row, alternating, head, new_seed, shown, table
from servers import REST_S, ROOT, Side

BUDGET_MIB = 256
HEAD = head("haypile / Kvrocks")
# These read only what fits haypile's cache, so they would flatter the mean.
CACHED = {"board-top-20", "board-zrank", "feed-page-20"}


@dataclass
class Results:
    shape: Shape
    setup: dict[str, str]
    fills: list[Row] = field(default_factory=list)
    loads: list[Row] = field(default_factory=list)
    # Of haypile and of Kvrocks.
    resident_mib: list[int] = field(default_factory=list)
    files_mib: list[int] = field(default_factory=list)

    def counted(self) -> list[Row]:
        return [row for row in self.loads if row.name not in CACHED] or self.loads

    def mean(self) -> float:
        return statistics.geometric_mean(row.ratio() for row in self.counted())

    def worst(self) -> Row:
        return max(self.loads, key=Row.ratio)

    def summary(self) -> str:
        worst = self.worst()
        return (
            f"Resident memory peaked at {self.resident_mib[0]:,} MiB in haypile and {self.resident_mib[1]:,} MiB in Kvrocks. "
            f"Their table files ended at {self.files_mib[0]:,} and {self.files_mib[1]:,} MiB. "
            f"The geometric mean of the CPU ratios of {len(self.counted())} loads is **{self.mean():.2f}**, "
            f"and the worst is {worst.ratio():.2f} (`{worst.name}`)."
        )

    def save(self, path: Path) -> None:
        def saved(rows: list[Row]) -> list[dict[str, object]]:
            return [{"name": row.name, "title": row.title, "haypile": row.ours, "kvrocks": row.theirs} for row in rows]

        path.write_text(json.dumps({**dataclasses.asdict(self), "fills": saved(self.fills), "loads": saved(self.loads)}, indent=1) + "\n")


def read(path: Path) -> Results:
    try:
        saved = json.loads(path.read_text())
        rows = {kind: [Row(row["name"], row["title"], row["haypile"], row["kvrocks"]) for row in saved[kind]] for kind in ("fills", "loads")}
        return Results(**{**saved, **rows, "shape": Shape(**saved["shape"])})
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise SystemExit(f"{path} cannot be read as a result of --json: {error}") from error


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


@contextlib.contextmanager
def running(directory: Path, options: argparse.Namespace, budget_mib: int = BUDGET_MIB, *more: str) -> Iterator[Side]:
    """Starts haypile, with `more` options, if that is the directory's name, and otherwise Kvrocks."""
    directory.mkdir(parents=True, exist_ok=True)
    if directory.name == "haypile":
        command = [options.haypile, "server", *haypile_options(budget_mib), *more, "--data-dir", str(directory)]
    else:
        settings = directory.with_suffix(".conf")
        settings.write_text("".join(f"{key} {value}\n" for key, value in kvrocks_settings(budget_mib).items()))
        command = [options.kvrocks, "-c", str(settings), "--dir", str(directory)]
    # Short runs are for trying things out, and should not consist of waiting.
    side = Side(command, directory, [options.haypile, "bench", "-q"], min(REST_S, options.seconds))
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


def in_turns(sides: list[Side], name: str, load: Load, rounds: int, *words: str) -> Row:
    return alternating(name, load.title, rounds, lambda at, seed: sides[at].turn(load, *seed, *words))


def version(program: str) -> str:
    said = subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout
    return found[0] if (found := re.search(r"\d+(\.\d+)+", said)) else "unknown"


def circumstances() -> dict[str, str]:
    # Outside a checkout there is no commit, which is no reason not to measure.
    commit = subprocess.getoutput(f"git -C {shlex.quote(str(ROOT))} describe --always --dirty --abbrev=8 --exclude='*' 2>/dev/null")
    cpu = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return {
        "Commit": commit or "unknown",
        "Date": datetime.datetime.now(datetime.UTC).date().isoformat(),
        "Machine": f"{len(os.sched_getaffinity(0))} CPUs ({cpu[1] if cpu else platform.machine()})",
        "Linux": platform.release().split("-")[0],
    }


def compare(options: argparse.Namespace, shape: Shape, directory: Path) -> Results:
    data, ours, theirs = Data(shape), directory / "haypile", directory / "kvrocks"
    filled = is_filled(ours, shape)
    if is_filled(theirs, shape) != filled:
        raise SystemExit(f"{directory} has the data of only one server: choose another --dir")
    fills, loads = {} if filled else data.fills(), data.loads()
    names = options.loads or list(loads)
    rounds = f"{options.rounds}, of {options.seconds:g} s for each server"
    results = Results(shape, {**circumstances(), "Kvrocks": version(options.kvrocks), "Rounds": rounds})
    with running(ours, options) as haypile, running(theirs, options) as kvrocks:
        sides = [haypile, kvrocks]
        print(table(HEAD, []), flush=True)
        results.fills = [shown(in_turns(sides, name, fill, 1)) for name, fill in fills.items()]
        for side in sides:
            mark_filled(side, shape)
        results.loads = [shown(in_turns(sides, name, loads[name], options.rounds, "--seconds", str(options.seconds))) for name in names]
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
    parser.add_argument("--write", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--perf", type=Path, metavar="FILE", help="compare nothing, but record haypile under one load with perf")
    parser.add_argument("loads", nargs="*", metavar="LOAD", help=f"by default all: {', '.join(names)}")
    options = parser.parse_args()
    if unknown := [name for name in options.loads if name not in names]:
        parser.error(f"there is no load {unknown[0]!r}; there are {', '.join(names)}")
    if options.write:
        parser.error("the pages take all their figures from one run: use `run.py report --write`")
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    if options.perf and (len(options.loads) != 1 or options.json or options.saved):
        parser.error("--perf takes exactly one load, and has no figures for --json or --from")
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
        print(table(HEAD, [row.cells() for row in results.fills + results.loads]))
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
        results.save(options.json)


if __name__ == "__main__":
    main()
