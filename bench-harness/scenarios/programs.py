"""Scripts, transactions and messages: CPU time of haypile for an operation, beside redis-server.

    bench-harness/run.py programs --haypile PATH [--rounds 5]

EVAL of one GET, MULTI of ten SETs, and PUBLISH to 100 subscribers. Both servers log with `everysec` and run on the same
CPU, the load on the others.
"""
import argparse
import random
import selectors
import socket
import subprocess
import sys

from report_redis import benchmark
from rows import Turn, alternating, head, shown, table
from servers import Machine, Side

KEYS = 100_000
CONNECTIONS = 50
SUBSCRIBERS = 100
EVAL = ["EVAL", "return redis.call('GET',KEYS[1])", "1", "key:__rand_int__"]
COUNTS = {"eval": 60_000, "multi": 10_000, "publish": 20_000}


def command(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


def connected(port: str, count: int) -> list[socket.socket]:
    return [socket.create_connection(("127.0.0.1", int(port))) for _ in range(count)]


def transactions(port: str, count: int) -> None:
    """Sends transactions over all connections at once, each in one piece."""
    clients = connected(port, CONNECTIONS)
    replies = len(b"+OK\r\n" + 10 * b"+QUEUED\r\n" + b"*10\r\n" + 10 * b"+OK\r\n")
    for _ in range(count // CONNECTIONS):
        for client in clients:
            sets = (command(b"SET", b"key:%012d" % random.randrange(KEYS), b"xxx") for _ in range(10))
            client.sendall(command(b"MULTI") + b"".join(sets) + command(b"EXEC"))
        for client in clients:
            client.recv(replies, socket.MSG_WAITALL)


def subscribe(port: str) -> None:
    """Reads what subscribers receive, until it is ended."""
    selector = selectors.DefaultSelector()
    for client in connected(port, SUBSCRIBERS):
        client.sendall(command(b"SUBSCRIBE", b"news"))
        client.recv(1 << 16)
        selector.register(client, selectors.EVENT_READ, client)
    print("subscribed", flush=True)
    while True:
        for key, _ in selector.select():
            key.data.recv(1 << 20)


def run(machine: Machine, side: Side, test: str, count: int) -> Turn:
    if test == "multi":
        subprocess.run(["taskset", "-c", machine.load_cpus, sys.executable, __file__, "--transactions", side.port, str(count)], check=True)
        return {"operations": count}
    words = EVAL if test == "eval" else ["PUBLISH", "news", "x" * 20]
    return benchmark(machine.load_cpus, count, "-p", side.port, "-r", str(KEYS), *words)


def compare(machine: Machine, sides: list[Side], test: str, rounds: int) -> None:
    def turn(at: int, count: int) -> Turn:
        return sides[at].charged(lambda: run(machine, sides[at], test, count))

    for at in (0, 1):
        turn(at, COUNTS[test] // 4)
    shown(alternating(test, test.upper(), rounds, lambda at, _: turn(at, COUNTS[test])), ["cpu_us"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    machine = Machine(options.haypile)
    readers: list[subprocess.Popen[str]] = []
    with machine.haypile() as haypile, machine.redis("redis-server") as redis:
        try:
            sides = [haypile, redis]
            for side in sides:
                machine.bench("-p", side.port, "-t", "load", "-r", str(KEYS), "-d", "3", "-P", "64")
            print(table(head("haypile / Redis", ["cpu_us"]), []), flush=True)
            compare(machine, sides, "eval", options.rounds)
            compare(machine, sides, "multi", options.rounds)
            for side in sides:
                own = [sys.executable, __file__, "--subscribe", side.port]
                readers.append(subprocess.Popen(["taskset", "-c", machine.load_cpus, *own], stdout=subprocess.PIPE, text=True))
                assert readers[-1].stdout is not None
                readers[-1].stdout.readline()
            compare(machine, sides, "publish", options.rounds)
        finally:
            for reader in readers:
                reader.kill()


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--transactions", port, count]:
            transactions(port, int(count))
        case ["--subscribe", port]:
            subscribe(port)
        case _:
            main()
