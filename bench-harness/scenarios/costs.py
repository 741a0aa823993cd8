"""Server CPU time beside Redis for every command on a large value: the cases of tests/library/complexity.txt.

    bench-harness/run.py costs --haypile PATH [--redis PATH] [--size N] [PATTERN]

A cheap command is sent size/20 times: in a pipeline, in a script, and in a transaction. Cases that Redis refuses are
left out. Those with a ratio above 10 run twice, and each server's better time counts.
"""

import argparse
import re
import socket
import time
from pathlib import Path

from servers import Machine, Server

CASES = Path(__file__).parents[2] / "tests/library/complexity.txt"
SCRIPT = (
    "local at = 1 while at < #ARGV do local last = at + ARGV[at] "
    "redis.call(unpack(ARGV, at + 1, last)) at = last + 1 end"
)
REPEATED_FROM = 10
END = "the end of the replies"
Command = list[str]


def with_number(text: str, name: str, number: int) -> str:
    return text.replace(f"m#{name}", f"m{number:06}").replace(f"#{name}", str(number))


def expand(line: str, size: int, call: int, repeats: int) -> Command:
    numbers = {"i": call, "j": size // 2 + call, "n": size, "third": size // 3, "most": size * 99 // 100}
    for name, number in numbers.items():
        line = with_number(line, name, number)
    entries = range(1, repeats + 1)
    return re.sub("<(.*)>", lambda part: " ".join(with_number(part[1], "e", e) for e in entries), line).split()


def encode(commands: list[Command]) -> bytes:
    lines = (f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words) for words in commands)
    return "".join(lines).encode()


class Client:
    def __init__(self, server: Server) -> None:
        # Linux's clock of a process's CPU time, as clock_getcpuclockid(3) computes it.
        self.clock = ~server.process.pid << 3 | 2
        self.connection = socket.create_connection(("127.0.0.1", int(server.port)), timeout=300)

    def run(self, commands: bytes) -> float | None:
        """The CPU time in seconds, or None after an error."""
        before, replies = time.clock_gettime(self.clock), bytearray(b"\n")
        self.connection.sendall(commands + encode([["ECHO", END]]))
        while not replies.endswith(f"{END}\r\n".encode()):
            received = self.connection.recv(1 << 20)
            if not received:
                raise ConnectionError("the server has closed the connection")
            replies += received
        # The kernel adds a thread's time when the thread sleeps.
        time.sleep(0.002)
        return None if b"\n-ERR" in replies else time.clock_gettime(self.clock) - before

    def settle(self) -> None:
        """Waits for flushes and compactions, but no longer than a few seconds."""
        for _ in range(500):
            before = time.clock_gettime(self.clock)
            time.sleep(0.01)
            if time.clock_gettime(self.clock) - before < 0.001:
                return


def ways(kind: str, line: str, size: int, keys: list[str]) -> dict[str, list[Command]]:
    if kind != "1":
        return {"alone": [expand(line, size, 1, size // 3)]}
    calls = [expand(line, size, call, 0) for call in range(1, size // 20 + 1)]
    script = ["EVAL", SCRIPT, str(len(keys)), *keys, *(word for call in calls for word in [str(len(call)), *call])]
    return {"pipeline": calls, "script": [script], "MULTI": [["MULTI"], *calls, ["EXEC"]]}


def compare(redis: Client, haypile: Client, size: int, pattern: str) -> None:
    lines = [line.split(" ", 1) for line in CASES.read_text().splitlines() if line[:1] not in ("", "#")]
    recipes: dict[str, bytes] = {}
    for kind, line in lines:
        if kind in ("make", "each"):
            key = next((word for word in line.split() if word in recipes), line.split()[1])
            calls = range(1, size + 1 if kind == "each" else 2)
            recipes[key] = recipes.get(key, b"") + encode([expand(line, size, call, size) for call in calls])
        elif re.search(pattern, line):
            keys = [key for key in recipes if key in line.split()]
            make = encode([["FLUSHALL"]]) + b"".join(recipes[key] for key in keys)
            for way, commands in ways(kind, line, size, [*keys, "result"]).items():
                theirs = measure(redis, make, commands)
                if theirs is None:
                    break
                ours = measure(haypile, make, commands)
                if ours is None:
                    raise RuntimeError(f"only haypile refuses {line}")
                # A flush of earlier writes may have fallen into it.
                if ours > REPEATED_FROM * theirs:
                    ours = min(ours, measure(haypile, make, commands) or ours)
                    theirs = min(theirs, measure(redis, make, commands) or theirs)
                print(f"{ours / theirs:7.1f} {ours * 1e3:9.2f} {theirs * 1e3:9.2f}  {way:8} {line}", flush=True)


def measure(client: Client, make: bytes, commands: list[Command]) -> float | None:
    if client.run(make) is None:
        return None
    client.settle()
    return client.run(encode(commands))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True)
    parser.add_argument("--redis", default="redis-server")
    parser.add_argument("--size", type=int, default=40_000, help="the entries of each value")
    parser.add_argument("pattern", nargs="?", default="", help="a regular expression that selects cases")
    args = parser.parse_args()
    machine = Machine(args.haypile)
    with machine.redis(args.redis) as redis, machine.haypile() as haypile:
        print("  ratio   haypile     Redis  (ms of CPU)")
        compare(Client(redis), Client(haypile), args.size, args.pattern)


if __name__ == "__main__":
    main()
