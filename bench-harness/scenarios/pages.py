"""CPU time of sorted sets of 500 members with pages and without, with 128 MiB for each server.

    bench-harness/run.py pages --haypile PATH [--sets N]

The method is that of `beside-kvrocks`. The default number of sets is more than memory holds, and 100 fit.
"""

import argparse
import tempfile
from pathlib import Path

from beside_kvrocks import in_turns, positive, running
from kvrocks_loads import SCORE, Keys
from rows import head, shown, table

MEMBER = "player:__below_500__"
LOADS = {
    "top": ("ZREVRANGE of 20", "ZREVRANGE KEY 0 19 WITHSCORES"),
    "rank": ("ZRANK", f"ZRANK KEY {MEMBER}"),
    "score": ("ZSCORE", f"ZSCORE KEY {MEMBER}"),
    "update": ("ZADD of a new score", f"ZADD KEY {SCORE} {MEMBER}"),
    "append": ("ZADD of a new member, and a trim", f"ZADD KEY 2e9 post:{SCORE} __then__ ZREMRANGEBYRANK SAME 0 0"),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--sets", type=int, default=8000)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--seconds", type=positive, default=8, help="for each server in a round")
    options = parser.parse_args()
    sets = Keys("z:", options.sets, 500, 0, 0)
    with (
        tempfile.TemporaryDirectory(prefix="haypile-bench-") as directory,
        running(Path(directory, "with", "haypile"), options, 128) as paged,
        running(Path(directory, "without", "haypile"), options, 128) as plain,
    ):
        if (reply := plain.call("CONFIG", "SET", "sorted-set-pages", "no")) != "OK":
            raise SystemExit(reply)
        print(table(head("With pages / without"), []), flush=True)
        shown(in_turns([paged, plain], "fill", sets.fill("ZADD of 50 new members", "ZADD", f"{SCORE} player:__element__", "ZCARD"), 1))
        files = f"files after the fill: {paged.files_mib()} / {plain.files_mib()} MiB"
        for name, (title, command) in LOADS.items():
            shown(in_turns([paged, plain], name, sets.load(title, command), options.rounds, "--seconds", str(options.seconds)))
        print(files)


if __name__ == "__main__":
    main()
