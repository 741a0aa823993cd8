"""What each fast path saves: a server that has it beside one that has it turned off by HAYPILE_WITHOUT.

    bench-harness/run.py fast-path --haypile PATH [NAME]
    bench-harness/run.py fast-path --haypile PATH name-tables -t zadd,hset,sadd -r 1000000 -P 16 --seconds 2 --rounds 7

Each fast path is measured under a load for which it was made. Further options after a name describe a load of your own instead,
as for `haypile bench compare`.
"""

import argparse
import contextlib
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field

from kvrocks_loads import SCORE, Keys, Load
from rows import FIGURES, Row, Turn, alternating, new_seed, spread
from servers import Machine, Side


@dataclass(frozen=True)
class Case:
    load: Load
    # What the fast path is meant to lower.
    figure: str = "cpu_us"
    fills: list[Load] = field(default_factory=list)
    options: str = "--memory-budget 256MiB"
    # The servers start anew after the fills, so that the data is in files.
    restarts: bool = False
    # Each server is a cluster of its own, and so checks the slot of every command.
    in_cluster: bool = False
    # Another client's load, which runs all the while.
    beside: Load | None = None
    # So many times as many rounds, where a short load and a small gain would vanish in the machine's noise.
    repeats: int = 1


def cases(scale: float) -> dict[str, Case]:
    def keys(prefix: str, count: int, size: int, value_bytes: int) -> Keys:
        return Keys(prefix, max(1, round(count * scale)), size, value_bytes, 50)

    def load(of: Keys, title: str, command: str, count: int, pipeline: int = 1) -> Load:
        return of.load(title, command, "-n", str(max(1, round(count * scale))), "-P", str(pipeline))

    def strings(of: Keys) -> Load:
        return of.fill("the fill", "SET", "VALUE", pipeline=4)

    hot, counters, cold, large = keys("s:", 1_000, 1, 20), keys("c:", 1_000_000, 1, 0), keys("s:", 400_000, 1, 500), keys("b:", 1_500, 1, 100_000)
    queue, hashes, boards, timelines = keys("l:", 1, 1, 20), keys("h:", 1_000, 1_000, 20), keys("z:", 150, 2_000, 0), keys("z:", 20, 5_000, 0)
    member, small = f"{SCORE} player:__element__", "--memory-budget 64MiB --direct-reads yes"
    fields = hashes.fill("the fill", "HSET", "field:__element__ VALUE")
    return {
        "plain-commands": Case(
            load(hot, "GET of 1,000 keys in a cluster of one node, pipeline 64", "GET KEY", 1_000_000, 64),
            fills=[strings(hot)],
            in_cluster=True,
            repeats=5,
        ),
        "write-batch": Case(load(queue, "LPUSH to one list, pipeline 16", "LPUSH KEY VALUE", 500_000, 16)),
        "list-ends": Case(load(queue, "LPUSH to one list, pipeline 64", "LPUSH KEY VALUE", 1_000_000, 64)),
        "name-tables": Case(
            load(counters, "INCR of a million keys, with frequent flushes, pipeline 16", "INCR KEY", 1_000_000, 16),
            fills=[counters.load("the fill", "INCR KEY", "--keys", "scattered", "-n", str(counters.count), "-P", "64")],
            options="--memory-budget 2GiB --restart-seconds 1",
        ),
        "range-cache": Case(
            load(timelines, "ZREVRANGE of 10 in 5,000 members, pipeline 16", "ZREVRANGE KEY 0 9", 200_000, 16),
            fills=[timelines.fill("the fill", "ZADD", member)],
            restarts=True,
        ),
        "sorted-set-cache": Case(
            load(boards, "ZSCORE in 150 sets of 2,000 members, pipeline 16", "ZSCORE KEY player:__below_2000__", 100_000, 16),
            fills=[boards.fill("the fill", "ZADD", member)],
            options="--memory-budget 128MiB --direct-reads yes",
            restarts=True,
        ),
        "direct-reads": Case(load(cold, "GET from disk", "GET KEY", 30_000), "read_bytes", fills=[strings(cold)], options=small),
        "blob-family": Case(load(large, "SET of 100 kB", "SET KEY VALUE", 1_500), "written_bytes", options=small),
        # A node with a bound has no blobs, which would take these strings otherwise.
        "piece-family": Case(
            load(large, "SET of 100 kB among hashes, with a bound on the disk", "SET KEY VALUE", 1_000),
            fills=[fields],
            options=f"{small} --max-disk-bytes 8GiB",
        ),
        "frequent-ticks": Case(Load("BLPOP that times out after 10 ms", ["-n", str(max(1, round(500 * scale))), "--", "BLPOP", "none", "0.01"]), "p50_ms"),
        "time-slices": Case(
            hot.load("GET beside a client with pipelines of 1,000 ZADDs", "GET KEY", "-c", "1", "--rate", "200", "-n", str(max(1, round(300 * scale)))),
            "p50_ms",
            fills=[strings(hot)],
            beside=timelines.load("the other client", f"ZADD KEY {SCORE} player:__below_5000__", "-c", "1", "-P", "1000", "--seconds", "600"),
        ),
    }


@contextlib.contextmanager
def loaded(side: Side, load: Load) -> Iterator[None]:
    with subprocess.Popen([*side.bench, "-p", side.port, *load.words], stdout=subprocess.DEVNULL) as running:
        try:
            yield
            if running.poll() is not None:
                raise SystemExit(f"{load.title} has ended early")
        finally:
            running.kill()


def measure(machine: Machine, name: str, case: Case, rounds: int) -> Row:
    def turn(at: int, seed: list[str]) -> Turn:
        side = sides[at]

        def load_beside(other: Load) -> Turn:
            with loaded(side, other):
                return side.timed(case.load, *seed)

        other = case.beside
        return side.charged(lambda: load_beside(other)) if other else side.turn(case.load, *seed)

    def options(cluster: str) -> list[str]:
        return [*case.options.split(), *(["--cluster", f"file://{registry}/{cluster}", "--cluster-copies", "1"] if case.in_cluster else [])]

    with (
        tempfile.TemporaryDirectory() as registry,
        machine.haypile(*options("usual")) as usual,
        machine.haypile(*options("without"), without=name) as without,
    ):
        sides = (usual, without)
        for at, side in enumerate(sides):
            for fill in case.fills:
                side.turn(fill)
            if case.restarts:
                side.close()
                side.start()
            # This warms the caches, and lets the flushes create their column families.
            turn(at, new_seed())
        return alternating(name, case.load.title, rounds * case.repeats, turn)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--scale", type=float, default=1, help="so many times as many keys and operations")
    parser.add_argument("name", nargs="?", choices=list(cases(1)), metavar="NAME", help=f"by default all: {', '.join(cases(1))}")
    options, own_load = parser.parse_known_args()
    machine = Machine(options.haypile)
    if not own_load:
        for name, case in cases(options.scale).items():
            if options.name in (None, name):
                row = measure(machine, name, case, options.rounds)
                print(f"{name:17} {row.ratio_and_range(case.figure)}  {FIGURES[case.figure][0]}: {row.pair(case.figure)}  {row.title}", flush=True)
        return
    if not options.name:
        parser.error("a load of your own needs a name")
    with machine.haypile(without=options.name) as without, machine.haypile() as usual:
        for result in machine.compare(without, usual, "--rounds", str(options.rounds), *own_load):
            off, on = result.cpu_us()
            print(f"{result.test:8} {spread(result.cpu_ratios(), 2)}  {on:.2f} us with it, {off:.2f} us without")


if __name__ == "__main__":
    main()
