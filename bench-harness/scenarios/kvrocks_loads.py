"""The data and the loads of the comparison with Kvrocks, as arguments of `haypile bench`."""

from dataclasses import dataclass

# A command of a fill adds at most so many elements.
MOST_ADDED = 50
SCORE = "__below_1000000000__"


@dataclass(frozen=True)
class Shape:
    """How the data differs from the published one."""

    scale: float = 1
    collections: float = 1
    incompressible: bool = False


@dataclass(frozen=True)
class Load:
    title: str
    words: list[str]
    # For a fill of collections: a command that counts the elements of one, and its right answer.
    check: tuple[list[str], int] | None = None


@dataclass(frozen=True)
class Keys:
    """Keys of one kind. Each has `size` elements, or is a string."""

    prefix: str
    count: int
    size: int
    value_bytes: int
    compressible: int

    def digits(self) -> int:
        # The generator has no shorter numbers.
        return max(4, len(str(self.count - 1)))

    def load(self, title: str, command: str, *options: str) -> Load:
        """In the command, KEY is a new key each time, and SAME the last one again."""
        names = {"KEY": f"{self.prefix}__rand_int__", "SAME": f"{self.prefix}__same_int__", "VALUE": "__data__"}
        # --key-bytes counts the four bytes of `key:`, whatever the prefix is.
        keys = ["-r", str(self.count), "--key-bytes", str(4 + self.digits())]
        values = ["-d", str(self.value_bytes), "--compressible", str(self.compressible)]
        return Load(title, [*keys, *values, *options, "--no-misses", "--", *(names.get(word, word) for word in command.split())])

    def fill(self, title: str, verb: str, element: str, counter: str = "", pipeline: int = 16) -> Load:
        """Large collections grow in several passes, side by side, so that their elements do not arrive together."""
        added = max(number for number in range(1, MOST_ADDED + 1) if self.size % number == 0)
        options = ["--keys", "scattered", "-n", str(self.count * self.size // added), "-c", "8", "-P", str(pipeline)]
        words = self.load(title, f"{verb} KEY" + f" {element}" * added, *options).words
        last = f"{self.prefix}{self.count - 1:0{self.digits()}}"
        return Load(title, words, ([counter, last], self.size) if counter else None)


class Data:
    def __init__(self, shape: Shape) -> None:
        compressible = 0 if shape.incompressible else 50

        def strings(prefix: str, count: int, value_bytes: int) -> Keys:
            return Keys(prefix, max(1, round(count * shape.scale)), 1, value_bytes, compressible)

        def collections(prefix: str, count: int, size: int, value_bytes: int) -> Keys:
            resized = max(1, round(size * shape.collections))
            return Keys(prefix, max(1, round(count * shape.scale * size / resized)), resized, value_bytes, compressible)

        self.strings = strings("s:", 3_000_000, 500)
        self.blobs = strings("b:", 5_000, 100_000)
        self.profiles = collections("p:", 300_000, 20, 40)
        self.wide = collections("w:", 3_000, 1_000, 100)
        self.boards = collections("z:", 6_000, 500, 0)
        self.feeds = collections("l:", 10_000, 300, 100)

    def fills(self) -> dict[str, Load]:
        profiles, wide, boards, feeds = self.profiles, self.wide, self.boards, self.feeds
        field = "field:__element__ VALUE"
        return {
            "fill-strings": self.strings.fill("Strings of 500 bytes", "SET", "VALUE"),
            "fill-profiles": profiles.fill(f"Hashes of {profiles.size:,} fields", "HSET", field, "HLEN"),
            "fill-wide": wide.fill(f"Hashes of {wide.size:,} fields", "HSET", field, "HLEN"),
            "fill-boards": boards.fill(f"Sorted sets of {boards.size:,} members", "ZADD", f"{SCORE} player:__element__", "ZCARD"),
            "fill-feeds": feeds.fill(f"Lists of {feeds.size:,} items", "LPUSH", "VALUE", "LLEN"),
            "fill-blobs": self.blobs.fill("Strings of 100 kB", "SET", "VALUE", pipeline=1),
        }

    def loads(self) -> dict[str, Load]:
        """Reads come first, so that they meet the data as the fills have left it."""
        strings, profiles, wide, boards, feeds = self.strings, self.profiles, self.wide, self.boards, self.feeds
        field, member = f"field:__below_{wide.size}__", f"player:__below_{boards.size}__"
        return {
            "get": strings.load("GET", "GET KEY"),
            "get-zipf": strings.load("GET, zipfian", "GET KEY", "--keys", "zipfian"),
            "mget-20": strings.load("MGET of 20 keys", "MGET" + " KEY" * 20),
            "profile-hgetall": profiles.load(f"HGETALL of {profiles.size:,} fields", "HGETALL KEY"),
            "wide-hget": wide.load(f"HGET in {wide.size:,} fields", f"HGET KEY {field}"),
            "wide-hmget-10": wide.load(f"HMGET of 10 in {wide.size:,} fields", "HMGET KEY" + f" {field}" * 10),
            "wide-hgetall": wide.load(f"HGETALL of {wide.size:,} fields", "HGETALL KEY"),
            "board-top-20": boards.load(f"ZREVRANGE of 20 in {boards.size:,}", "ZREVRANGE KEY 0 19 WITHSCORES"),
            "board-zrank": boards.load(f"ZRANK in {boards.size:,} members", f"ZRANK KEY {member}"),
            "feed-page-20": feeds.load(f"LRANGE of 20 in {feeds.size:,}", "LRANGE KEY 0 19"),
            "blob-get": self.blobs.load("GET of 100 kB", "GET KEY"),
            "set": strings.load("SET", "SET KEY VALUE"),
            "get-set": strings.load("Half GET, half SET", "GET KEY __or__ SET KEY VALUE"),
            "profile-hset": profiles.load(f"HSET in {profiles.size:,} fields", f"HSET KEY field:__below_{profiles.size}__ VALUE"),
            "wide-hset": wide.load(f"HSET in {wide.size:,} fields", f"HSET KEY {field} VALUE"),
            "board-zadd": boards.load(f"ZADD in {boards.size:,} members", f"ZADD KEY {SCORE} {member}"),
            "feed-push-trim": feeds.load(f"LPUSH and LTRIM to {feeds.size:,}", f"LPUSH KEY VALUE __then__ LTRIM SAME 0 {feeds.size - 1}"),
            "blob-set": self.blobs.load("SET of 100 kB", "SET KEY VALUE"),
        }
