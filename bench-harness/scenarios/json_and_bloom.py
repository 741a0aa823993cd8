"""CPU time of JSON and Bloom commands beside Kvrocks, with 256 MiB for each server and ten times as much data.

    bench-harness/run.py json-and-bloom --haypile PATH --kvrocks PATH [--dir DIR] [LOAD ...]

The servers and the method are those of `beside-kvrocks`. It needs about 8 GB of disk.
"""

import argparse
import json
import random
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import report
from beside_kvrocks import Side, in_turns, is_filled, mark_filled, positive, running
from kvrocks_loads import Keys, Load, Shape
from kvrocks_results import HEAD

# An item of a document has about 100 bytes.
SMALL_ITEMS, LARGE_ITEMS = 20, 2_000
# A filter for so many items has 13.8 kB in haypile.
CAPACITY = 10_000
FILLED_ITEMS = 40


class Data:
    """Each kind of key has a third of the 2.7 GB."""

    def __init__(self, scale: float) -> None:
        def keys(prefix: str, count: int, size: int) -> Keys:
            return Keys(prefix, max(1, round(count * scale)), size, 0, 0)

        self.small = keys("j:", 450_000, SMALL_ITEMS)
        self.large = keys("J:", 4_500, LARGE_ITEMS)
        self.filters = keys("f:", 65_000, FILLED_ITEMS)

    def fill(self) -> Iterator[list[str]]:
        """The same commands in every call."""
        chance = random.Random(1)
        for keys in (self.small, self.large, self.filters):
            for number in chance.sample(range(keys.count), keys.count):
                key = f"{keys.prefix}{number:0{keys.digits()}}"
                if keys is self.filters:
                    yield ["BF.RESERVE", key, "0.01", str(CAPACITY)]
                    yield ["BF.MADD", key, *(f"item:{item}" for item in range(keys.size))]
                else:
                    texts = chance.randbytes(32 * keys.size).hex()
                    items = [{"id": at, "price": 100 + at, "text": texts[64 * at : 64 * at + 64]} for at in range(keys.size)]
                    yield ["JSON.SET", key, "$", json.dumps({"items": items}, separators=(",", ":"))]

    def loads(self) -> dict[str, Load]:
        def of_documents(name: str, size: str, keys: Keys) -> dict[str, Load]:
            path = f"$.items[__below_{keys.size}__].price"
            return {
                f"json-get-{name}": keys.load(f"JSON.GET of a path in {size}", f"JSON.GET KEY {path}"),
                f"json-set-{name}": keys.load(f"JSON.SET of a path in {size}", f"JSON.SET KEY {path} __below_100000__"),
            }

        return {
            **of_documents("small", "2 kB", self.small),
            **of_documents("large", "200 kB", self.large),
            "bf-exists": self.filters.load("BF.EXISTS of an item that is there", f"BF.EXISTS KEY item:__below_{FILLED_ITEMS}__"),
            "bf-exists-not": self.filters.load("BF.EXISTS of one that is not", "BF.EXISTS KEY other:__below_1000000000__"),
            "bf-add": self.filters.load("BF.ADD", "BF.ADD KEY new:__below_1000000000__"),
        }


def fill(side: Side, data: Data) -> None:
    with subprocess.Popen(["redis-cli", "-p", side.port, "--pipe", "--pipe-timeout", "0"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as pipe:
        assert pipe.stdin is not None
        for words in data.fill():
            pipe.stdin.write((f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)).encode())
    if pipe.returncode != 0:
        raise SystemExit(f"{side.directory.name} has refused a command of the fill")
    side.come_to_rest()


def parse() -> argparse.Namespace:
    names = list(Data(1).loads())
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--kvrocks", default="kvrocks", help="the server to compare with")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=positive, default=2, help="for each server in a round")
    parser.add_argument("--dir", type=Path, help="keep the data here; what an earlier run has filled is used again")
    parser.add_argument("--scale", type=positive, default=1, help="so many times as many keys, with the same memory")
    parser.add_argument("loads", nargs="*", metavar="LOAD", help=f"by default all: {', '.join(names)}")
    options = parser.parse_args()
    if unknown := [name for name in options.loads if name not in names]:
        parser.error(f"there is no load {unknown[0]!r}; there are {', '.join(names)}")
    return options


def main() -> None:
    options = parse()
    shape, data = Shape(options.scale), Data(options.scale)
    with tempfile.TemporaryDirectory(prefix="haypile-bench-") as temporary:
        # Apart from those of `beside-kvrocks`, which has other data.
        directory = (options.dir or Path(temporary)).resolve() / "json-and-bloom"
        filled = {name: is_filled(directory / name, shape) for name in ("haypile", "kvrocks")}
        with running(directory / "haypile", options) as haypile, running(directory / "kvrocks", options) as kvrocks:
            sides, loads = [haypile, kvrocks], data.loads()
            for side in sides:
                if not filled[side.directory.name]:
                    fill(side, data)
                    mark_filled(side, shape)
            print(report.table(HEAD, []), flush=True)
            for name in options.loads or loads:
                in_turns(sides, name, loads[name], options.rounds, "--seconds", str(options.seconds))
            for side in sides:
                print(f"{side.directory.name}: {side.files_mib()} MiB of files, at most {side.proc('status', 'VmHWM') >> 10} MiB resident")


if __name__ == "__main__":
    main()
