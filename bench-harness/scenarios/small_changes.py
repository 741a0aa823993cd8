"""What small changes to larger values cost beside Kvrocks, with 128 MiB for each server.

    bench-harness/run.py small-changes --haypile PATH --kvrocks PATH --operations 600000 --rounds 1 [--dir DIR] [LOAD ...]

Give --operations: a few seconds are too short for compactions, which cause most of the bytes written. Otherwise the method is
that of `beside-kvrocks`. It needs about 10 GB of disk.
"""

import base64
import random
from collections.abc import Callable, Iterator

from kvrocks_data_set import compare
from kvrocks_loads import Load

BITMAP_BITS = 300_000
MEMBERS = 300
ITEMS = 50


class Data:
    def __init__(self, scale: float) -> None:
        counts = {"string": 500_000, "page": 50_000, "hash": 150_000, "board": 20_000, "feed": 150_000, "bitmap": 10_000}
        self.counts = {kind: max(1, round(count * scale)) for kind, count in counts.items()}

    def fill(self) -> Iterator[list[str]]:
        chance = random.Random(1)

        def value(length: int) -> str:
            """Half of it is random."""
            return base64.b64encode(chance.randbytes(length * 3 // 8)).decode().ljust(length, "x")

        commands: dict[str, Callable[[str], list[str]]] = {
            "string": lambda key: ["SET", key, value(1000)],
            "page": lambda key: ["SET", key, value(8000)],
            "hash": lambda key: ["HSET", key, *(word for field in range(30) for word in (f"field{field}", value(100)))],
            "board": lambda key: ["ZADD", key, *(word for member in range(MEMBERS) for word in (str(chance.randrange(10**6)), f"player:{member}"))],
            "feed": lambda key: ["RPUSH", key, *(value(60) for _ in range(ITEMS))],
            "bitmap": lambda key: ["SETRANGE", key, "0", value(BITMAP_BITS // 8)],
        }
        for kind, count in self.counts.items():
            # `__same_int__` repeats only the generator's own numbers, which have leading zeros.
            digits = 12 if kind == "feed" else 0
            yield from (commands[kind](f"{kind}:{number:0{digits}}") for number in chance.sample(range(count), count))

    def loads(self) -> dict[str, Load]:
        names = {f"<{kind}>": f"{kind}:__below_{count}__" for kind, count in self.counts.items()}
        names |= {"<feed>": "feed:__rand_int__", "<same>": "feed:__same_int__", "<value>": "__data__", ";": "__then__"}
        # The title, the bytes of a value, and the commands of one operation.
        shapes = {
            "set": ("SET of 1 kB", 1000, "SET <string> <value>"),
            "expire": ("EXPIRE of a string of 8 kB", 100, "EXPIRE <page> 86400"),
            "append": ("APPEND to a string of 8 kB", 100, "APPEND <page> a-line"),
            "hincrby": ("HINCRBY in a hash of 3 kB", 100, "HINCRBY <hash> visits 1"),
            "zincrby": (f"ZINCRBY among {MEMBERS} members", 100, f"ZINCRBY <board> __below_100000__ player:__below_{MEMBERS}__"),
            "push-trim": ("LPUSH and LTRIM of a list of 3 kB", 60, f"LPUSH <feed> <value> ; LTRIM <same> 0 {ITEMS - 1}"),
            "bitfield": ("BITFIELD in a bitmap of 37 kB", 100, f"BITFIELD <bitmap> INCRBY u1 __below_{BITMAP_BITS}__ 1"),
        }
        options = ["-r", str(self.counts["feed"]), "--key-bytes", "16", "--compressible", "50", "-P", "4"]
        return {
            name: Load(title, [*options, "-d", str(value_bytes), "--", *(names.get(word, word) for word in commands.split())])
            for name, (title, value_bytes, commands) in shapes.items()
        }


if __name__ == "__main__":
    compare("small-changes", __doc__, Data, 128)
