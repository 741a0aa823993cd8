"""CPU time beside Kvrocks under loads in the shape of applications, with 128 MiB for each server.

    bench-harness/run.py applications --haypile PATH --kvrocks PATH [--dir DIR] [--rate N] [LOAD ...]

Keys are chosen uniformly from more than the caches hold, and the sizes of collections have a long tail. The method is that
of `beside-kvrocks`. It needs about 5 GB of disk.
"""

import base64
import random
from collections.abc import Iterator

from kvrocks_data_set import compare
from kvrocks_loads import Load

BACKLOG = 10_000
# A command of the fill has at most so many entries.
BATCH = 100
RATE_LIMITER = "local count = redis.call('incr', KEYS[1]) if count % 7 == 0 then redis.call('expire', KEYS[1], 86400) end return count"


def batches(count: int) -> Iterator[range]:
    return (range(first, min(first + BATCH, count)) for first in range(0, count, BATCH))


class Data:
    def __init__(self, scale: float) -> None:
        counts = {"user": 400_000, "count": 6_000_000, "timeline": 30_000, "follows": 50_000, "stream": 100, "queue": 100, "session": 200_000}
        self.counts = {kind: max(1, round(count * scale)) for kind, count in counts.items()}

    def fill(self) -> Iterator[list[str]]:
        chance = random.Random(1)

        def value(length: int) -> str:
            return base64.b64encode(chance.randbytes(length * 3 // 8)).decode().ljust(length, "x")

        def shuffled(kind: str) -> list[int]:
            return chance.sample(range(self.counts[kind]), self.counts[kind])

        def size(mean: int) -> int:
            """The median is half of the mean."""
            return 1 + int(mean / 2 * chance.lognormvariate(0, 1.18))

        for user in shuffled("user"):
            yield ["HSET", f"user:{user}", *(word for field in range(10) for word in (f"field{field}", value(100)))]
        counters = shuffled("count")
        for batch in batches(len(counters)):
            yield ["MSET", *(word for at in batch for word in (f"count:{counters[at]}", str(at % 1000)))]
        for timeline in shuffled("timeline"):
            for batch in batches(size(200)):
                yield ["ZADD", f"timeline:{timeline:012}", *(word for at in batch for word in (str(at), f"post:{chance.getrandbits(48)}"))]
        for follower in shuffled("follows"):
            for batch in batches(size(100)):
                yield ["SADD", f"follows:{follower}", *(f"u{chance.getrandbits(23)}" for _ in batch)]
        for stream in shuffled("stream"):
            yield ["XGROUP", "CREATE", f"stream:{stream}", "group", "0", "MKSTREAM"]
        for batch in batches(BACKLOG):
            yield from (["XADD", f"stream:{stream}", "*", "body", value(200)] for stream in shuffled("stream") for _ in batch)
            yield from (["LPUSH", f"queue:{queue}", *(value(200) for _ in batch)] for queue in shuffled("queue"))

    def loads(self) -> dict[str, Load]:
        names = {f"<{kind}>": f"{kind}:__below_{count}__" for kind, count in self.counts.items()}
        names |= {"<timeline>": "timeline:__rand_int__", "<same>": "timeline:__same_int__", "<member>": f"u__below_{1 << 23}__"}
        names |= {"<missing>": names["<count>"] + "x", "<script>": RATE_LIMITER, "<value>": "__data__", ";": "__then__", "|": "__or__"}
        # The title, the bytes of a value, and the commands of one operation.
        shapes = {
            "user-read-write": ("HGETALL or HSET of a user", 100, "HGETALL <user> | HSET <user> field__below_10__ <value>"),
            "counter-incr": ("INCRBY", 100, "INCRBY <count> 3"),
            "counter-miss": ("EXISTS of a missing key", 100, "EXISTS <missing>"),
            "limiter-lua": ("A rate limiter in Lua", 100, "EVAL <script> 1 <count>"),
            "multi-3-keys": ("MULTI on three keys", 100, "MULTI ; INCR <count> ; HSET <user> field0 <value> ; SADD <follows> <member> ; EXEC"),
            "session": ("SET and GETEX of sessions", 1000, "SET <session> <value> EX 20 ; GETEX <session> EX 20"),
            "timeline-add": ("Add to a timeline and trim it", 100, "ZADD <timeline> 1e9 post:__below_1000000000__ ; ZREMRANGEBYRANK <same> 0 0"),
            "timeline-page": ("A page of a timeline", 100, "ZREVRANGEBYSCORE <timeline> +inf -inf LIMIT 0 20"),
            "follow-add": ("SADD", 100, "SADD <follows> <member>"),
            "follow-check": ("SISMEMBER", 100, "SISMEMBER <follows> <member>"),
            "follow-common": ("SINTER of two sets", 100, "SINTER <follows> <follows>"),
            "stream-backlog": (
                "XADD and XREADGROUP with a backlog",
                200,
                f"XADD <stream> MAXLEN {BACKLOG} * body <value> ; XREADGROUP GROUP group reader COUNT 1 NOACK STREAMS <stream> >",
            ),
            "queue-backlog": ("LPUSH and RPOP with a backlog", 200, "LPUSH <queue> <value> ; RPOP <queue>"),
        }
        shapes["mixed"] = ("All of these", 200, " | ".join(commands for _, _, commands in shapes.values()))
        options = ["-r", str(self.counts["timeline"]), "--key-bytes", "16", "--compressible", "50"]
        return {
            name: Load(title, [*options, "-d", str(value_bytes), "--", *(names.get(word, word) for word in commands.split())])
            for name, (title, value_bytes, commands) in shapes.items()
        }


if __name__ == "__main__":
    compare("applications", __doc__, Data, 128)
