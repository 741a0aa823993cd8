"""CPU time of a GET from disk while a scrub runs at its default rate, and without one, with 128 MiB of memory.

    bench-harness/run.py scrub --haypile PATH

The method is that of `beside-kvrocks`, on one node. The scrub begins anew for each round, and is then hurried to its end.
"""

import argparse
import json
import tempfile
from pathlib import Path

from beside_kvrocks import positive, running
from kvrocks_loads import Data, Load, Shape
from rows import Row, Turn, head, new_seed, shown, table
from servers import Side, wait_until

RATE = "scrub-bytes-per-second"


def is_scrubbing(side: Side) -> bool:
    return bool(json.loads(side.call("HAYPILE-DAMAGE", "STATUS"))["is_scrubbing"])


def during_scrub(side: Side, load: Load, *words: str) -> Turn:
    default = side.call("CONFIG", "GET", RATE).split()[1]
    side.call("HAYPILE-DAMAGE", "SCRUB")
    turn = side.turn(load, *words)
    if not is_scrubbing(side):
        raise SystemExit("the scrub has ended before the round: choose fewer --seconds")
    side.call("CONFIG", "SET", RATE, "10GiB")
    wait_until("the scrub has ended", lambda: not is_scrubbing(side))
    side.call("CONFIG", "SET", RATE, default)
    return turn


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=positive, default=3, help="of each half of a round")
    options = parser.parse_args()
    data, seconds = Data(Shape()), ["--seconds", str(options.seconds)]
    with (
        tempfile.TemporaryDirectory(prefix="haypile-bench-") as directory,
        running(Path(directory, "haypile"), options, 128) as side,
    ):
        side.turn(data.fills()["fill-strings"], *new_seed())
        print(table(head("With a scrub / without"), []), flush=True)
        for name in ("get", "get-zipf"):
            load, scrubbed, alone = data.loads()[name], [], []
            side.turn(load, *new_seed(), *seconds)
            for _ in range(options.rounds):
                alone.append(side.turn(load, *new_seed(), *seconds))
                scrubbed.append(during_scrub(side, load, *new_seed(), *seconds))
            shown(Row(name, load.title, scrubbed, alone))


if __name__ == "__main__":
    main()
