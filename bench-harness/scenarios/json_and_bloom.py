"""CPU time of JSON and Bloom commands beside Kvrocks, with 256 MiB for each server and ten times as much data.

    bench-harness/run.py json-and-bloom --haypile PATH --kvrocks PATH [--dir DIR] [LOAD ...]

The servers and the method are those of `beside-kvrocks`. It needs about 8 GB of disk.
"""

import json
import random
from collections.abc import Iterator

from kvrocks_data_set import compare
from kvrocks_loads import Keys, Load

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


if __name__ == "__main__":
    compare("json-and-bloom", __doc__, Data, 256)
