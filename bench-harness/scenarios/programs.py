"""Scripts, transactions and messages: CPU time of haypile for an operation, beside redis-server.

    bench-harness/run.py programs --haypile PATH [--rounds 5]

EVAL of one GET, MULTI of ten SETs, and PUBLISH to 100 subscribers. Both servers log with `everysec` and run on the same
CPU, the load on the others.
"""
import argparse
import os
import random
import selectors
import socket
import subprocess
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path

from ratios import KEYS, Server, shown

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


def run(server: Server, test: str, count: int) -> None:
    if test == "multi":
        own = [sys.executable, __file__, "--transactions", server.port, str(count)]
        subprocess.run(["taskset", "-c", ",".join(map(str, server.others)), *own], check=True)
        return
    words = EVAL if test == "eval" else ["PUBLISH", "news", "x" * 20]
    server.load("-n", str(count), "-r", str(KEYS), "-q", *words)


def compare(servers: list[Server], test: str, rounds: int) -> None:
    count = COUNTS[test]
    for server in servers:
        run(server, test, count // 4)
    time.sleep(1)
    marks: list[list[float]] = [[], []]
    for turn in range(rounds):
        for at in (0, 1) if turn % 2 == 0 else (1, 0):
            marks[at].append(servers[at].cpu_us())
            run(servers[at], test, count)
    time.sleep(2)
    for at in (0, 1):
        marks[at].append(servers[at].cpu_us())
    ours, theirs = ([(end - begin) / count for begin, end in pairwise(of)] for of in marks)
    shown(test, ours, theirs, "us")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    cpu = min(os.sched_getaffinity(0))
    servers: list[Server] = []
    readers: list[subprocess.Popen[str]] = []
    with tempfile.TemporaryDirectory() as directory:
        try:
            for name, binary in (("haypile", options.haypile), ("redis", "redis-server")):
                servers.append(Server(binary, Path(directory, name), cpu))
            for server in servers:
                server.run("set", 3 * KEYS, 64)
            compare(servers, "eval", options.rounds)
            compare(servers, "multi", options.rounds)
            for server in servers:
                others = ",".join(map(str, server.others))
                own = [sys.executable, __file__, "--subscribe", server.port]
                readers.append(subprocess.Popen(["taskset", "-c", others, *own], stdout=subprocess.PIPE, text=True))
                assert readers[-1].stdout is not None
                readers[-1].stdout.readline()
            compare(servers, "publish", options.rounds)
        finally:
            for reader in readers:
                reader.kill()
            for server in servers:
                server.close()


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--transactions", port, count]:
            transactions(port, int(count))
        case ["--subscribe", port]:
            subscribe(port)
        case _:
            main()
