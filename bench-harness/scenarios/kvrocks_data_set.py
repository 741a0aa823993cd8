"""Compares with Kvrocks as `beside-kvrocks` does, on a data set that a scenario gives as commands."""

import argparse
import statistics
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Protocol

from beside_kvrocks import HEAD, in_turns, is_filled, mark_filled, positive, running
from kvrocks_loads import Load, Shape
from rows import shown, table
from servers import Server, Side


class Data(Protocol):
    def fill(self) -> Iterator[list[str]]:
        """The same commands in every call."""

    def loads(self) -> dict[str, Load]: ...


def send(server: Server, data: Data) -> None:
    with subprocess.Popen(["redis-cli", "-p", server.port, "--pipe", "--pipe-timeout", "0"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as pipe:
        assert pipe.stdin is not None
        for words in data.fill():
            pipe.stdin.write((f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)).encode())
    if pipe.returncode != 0:
        raise SystemExit(f"{server.command[0]} has refused a command of the fill")


def fill(side: Side, data: Data) -> None:
    send(side, data)
    side.come_to_rest()


def parse(description: str | None, names: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--kvrocks", default="kvrocks", help="the server to compare with")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=positive, default=2, help="for each server in a round")
    parser.add_argument("--operations", type=int, help="for each server in a round, instead of --seconds")
    parser.add_argument("--rate", type=int, help="operations per second; by default as many as a server answers")
    parser.add_argument("--dir", type=Path, help="keep the data here; what an earlier run has filled is used again")
    parser.add_argument("--scale", type=positive, default=1, help="so many times as many keys, with the same memory")
    parser.add_argument("loads", nargs="*", metavar="LOAD", help=f"by default all: {', '.join(names)}")
    options = parser.parse_args()
    if unknown := [name for name in options.loads if name not in names]:
        parser.error(f"there is no load {unknown[0]!r}; there are {', '.join(names)}")
    return options


def compare(scenario: str, description: str | None, data_of_scale: Callable[[float], Data], budget_mib: int) -> None:
    options = parse(description, list(data_of_scale(1).loads()))
    shape, data = Shape(options.scale), data_of_scale(options.scale)
    length = ["-n", str(options.operations)] if options.operations else ["--seconds", str(options.seconds)]
    pace = [*length, *(["--rate", str(options.rate)] if options.rate else [])]
    with tempfile.TemporaryDirectory(prefix="haypile-bench-") as temporary:
        # Apart from those of `beside-kvrocks`, which has other data.
        directory = (options.dir or Path(temporary)).resolve() / scenario
        filled = {name: is_filled(directory / name, shape) for name in ("haypile", "kvrocks")}
        with running(directory / "haypile", options, budget_mib) as haypile, running(directory / "kvrocks", options, budget_mib) as kvrocks:
            sides, loads = [haypile, kvrocks], data.loads()
            for side in sides:
                if not filled[side.directory.name]:
                    fill(side, data)
                    mark_filled(side, shape)
            print(table(HEAD, []), flush=True)
            rows = [shown(in_turns(sides, name, loads[name], options.rounds, *pace)) for name in options.loads or loads]
            print(f"geometric mean: {statistics.geometric_mean(row.ratio() for row in rows):.2f}")
            for side in sides:
                print(f"{side.directory.name}: {side.files_mib()} MiB of files, at most {side.proc('status', 'VmHWM') >> 10} MiB resident")
