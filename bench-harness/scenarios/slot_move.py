"""Moves a slot between two nodes under load, as a whole, in batches and key by key, and shows what clients notice.

    bench-harness/run.py slot-move --haypile PATH [--mib 200] [--ways whole,batches,keys] [--threads]

- whole: PKCLUSTER MIGRATESLOT, in sharding mode; clients follow MOVED.
- batches: SLOTSMGRTTAGSLOT-ASYNC as Codis's dashboard calls it, in classic mode; clients ask as its proxy does.
- keys: SLOTSMGRTSLOT, which moves one key with each call. It is stopped after --limit seconds, and the time that the
  whole slot would take is computed from the keys that have moved.

Half of the clients' commands are for the slot that moves. In the end every key must be on exactly one node with its
value, and every counter must have the number of increments that were acknowledged.
"""
import argparse
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import zlib
from array import array
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import count, islice
from multiprocessing import Pipe, Process
from multiprocessing.connection import Connection
from multiprocessing.sharedctypes import RawValue
from typing import Any

SLOTS, SLOT = 1024, 7
TAGS = 1000
COUNTERS = 16
NOISE = random.Random(1).randbytes(1 << 20)
# Where clients send commands for the slot. A proxy asks the old node first while keys move.
OLD, MOVING, NEW, STOP = range(4)


class Failed(Exception):
    """An error that a node has answered."""


class Line:
    """A connection. A client library would cost more than the server."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.file = self.socket.makefile("rb")

    def ask(self, *words: bytes) -> Any:
        self.socket.sendall(packed(words))
        return self.reply()

    def reply(self) -> Any:
        line = self.file.readline()
        kind, rest = line[:1], line[1:-2]
        if kind == b"$":
            size = int(rest)
            return None if size < 0 else self.file.read(size + 2)[:-2]
        if kind == b"*":
            return [self.reply() for _ in range(int(rest))]
        if kind == b"-":
            return Failed(rest.decode())
        if not kind:
            raise ConnectionError("the node has closed the connection")
        return int(rest) if kind == b":" else rest

    def must(self, *words: bytes) -> Any:
        reply = self.ask(*words)
        if isinstance(reply, Failed):
            raise reply
        return reply


def packed(words: tuple[bytes, ...]) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


def in_slot(pattern: str, moves: bool) -> Iterator[str]:
    """Names that are in the slot that moves, or in others."""
    names = (pattern % number for number in count())
    return (name for name in names if (zlib.crc32(name.encode()) % SLOTS == SLOT) == moves)


@dataclass
class Data:
    """The keys that the slot is filled with. Those of one tag belong together."""

    keys: int
    value_bytes: int
    tags: list[str] = field(default_factory=lambda: list(islice(in_slot("user%d", True), TAGS)))

    def name(self, number: int) -> bytes:
        return f"{{{self.tags[number % TAGS]}}}:{number:08}".encode()

    def value(self, number: int) -> bytes:
        start = number * 4099 % (len(NOISE) - self.value_bytes)
        return NOISE[start : start + self.value_bytes]

    def parts(self) -> Iterator[range]:
        return (range(at, min(at + 1000, self.keys)) for at in range(0, self.keys, 1000))

    def fill(self, port: int) -> None:
        line = Line(port)
        for part in self.parts():
            line.socket.sendall(b"".join(packed((b"SET", self.name(n), self.value(n))) for n in part))
            for _ in part:
                if line.reply() != b"OK":
                    sys.exit("a key could not be written")


class Node:
    def __init__(self, binary: str, directory: str, extra: list[str]) -> None:
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            self.port: int = free.getsockname()[1]
        args = ["--port", str(self.port), "--admin-bind", "", "--data-dir", directory, "--cores", "1", *extra]
        with open(directory + ".log", "w") as log:
            self.process = subprocess.Popen([binary, "server", *args], stderr=log)
        for _ in range(600):
            try:
                if Line(self.port).ask(b"PING") == b"PONG":
                    return
            except OSError:
                time.sleep(0.1)
        sys.exit(f"no node answers on port {self.port}")

    def threads(self) -> dict[str, tuple[float, float]]:
        """Seconds for which threads have run, and for which they have waited for a CPU. By name; `ended` are those
        that are gone."""
        task, found = f"/proc/{self.process.pid}/task", dict[str, tuple[float, float]]()
        for thread in os.listdir(task):
            with open(f"{task}/{thread}/comm") as comm, open(f"{task}/{thread}/schedstat") as stat:
                name, (ran, waited, _) = comm.read().strip().rstrip("0123456789-"), map(int, stat.read().split())
            before = found.get(name, (0.0, 0.0))
            found[name] = (before[0] + ran / 1e9, before[1] + waited / 1e9)
        with open(f"/proc/{self.process.pid}/stat") as all_threads:
            fields = all_threads.read().rsplit(")", 1)[1].split()
        total = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
        return found | {"ended": (total - sum(ran for ran, _ in found.values()), 0.0)}

    def stop(self) -> None:
        self.process.send_signal(signal.SIGTERM)
        try:
            self.process.wait(30)
        except subprocess.TimeoutExpired:
            self.process.kill()


class Client:
    """Increments counters and reads values, one command after the other."""

    def __init__(self, number: int, ports: list[int], sharded: bool, where: Any, data: Data) -> None:
        self.lines, self.sharded, self.where, self.data = [Line(port) for port in ports], sharded, where, data
        self.node = 0
        self.moving = [name.encode() for name in islice(in_slot(f"moves{number}-%d", True), COUNTERS)]
        self.staying = [name.encode() for name in islice(in_slot(f"stays{number}-%d", False), COUNTERS)]
        self.random = random.Random(number)
        self.counts = dict.fromkeys(self.moving + self.staying, 0)
        # The moments at which commands were answered, and how long that took.
        self.ended, self.took = array("d"), array("d")

    def ask(self, *words: bytes) -> Any:
        """Sends a command for the slot that moves to the node that has the key."""
        while True:
            if self.sharded:
                reply = self.lines[self.node].ask(*words)
                if not isinstance(reply, Failed):
                    return reply
                if not str(reply).startswith("MOVED "):
                    raise reply
                self.node = 1 - self.node
                continue
            where = self.where.value
            if where != MOVING:
                return self.lines[where == NEW].must(*words)
            code, reply = self.lines[0].must(b"SLOTSMGRT-EXEC-WRAPPER", words[1], *words)
            if code == 2:
                return reply
            if code == 0:
                return self.lines[1].must(*words)
            time.sleep(0.001)

    def turn(self, number: int) -> None:
        began, kind = time.monotonic(), number % 4
        if kind == 0:
            key = self.random.randrange(self.data.keys)
            if self.ask(b"GET", self.data.name(key)) != self.data.value(key):
                raise ValueError(f"{self.data.name(key)!r} has another value")
        else:
            name = (self.moving if kind == 2 else self.staying)[number // 4 % COUNTERS]
            reply = self.ask(b"INCR", name) if kind == 2 else self.lines[0].must(b"INCR", name)
            self.counts[name] += 1
            if reply != self.counts[name]:
                raise ValueError(f"{name!r} is {reply} after {self.counts[name]} increments")
        now = time.monotonic()
        self.ended.append(now)
        self.took.append(now - began)

    def run(self, report: Connection) -> None:
        for number in count():
            if self.where.value == STOP:
                break
            self.turn(number)
        report.send((self.counts, self.ended, self.took))


@dataclass
class Load:
    """The clients, each a process."""

    where: Any
    clients: list[tuple[Process, Connection]]

    @classmethod
    def begin(cls, clients: int, ports: list[int], sharded: bool, data: Data) -> "Load":
        load = cls(RawValue("i", OLD), [])
        for number in range(clients):
            ours, theirs = Pipe()
            client = Client(number, ports, sharded, load.where, data)
            process = Process(target=client.run, args=(theirs,))
            process.start()
            theirs.close()
            load.clients.append((process, ours))
        return load

    def end(self) -> tuple[dict[bytes, int], list[tuple[float, float]]]:
        self.where.value, counts, answered = STOP, dict[bytes, int](), list[tuple[float, float]]()
        for process, report in self.clients:
            # Ends with EOFError if the client has failed, and has said why.
            counted, ended, took = report.recv()
            counts |= counted
            answered += zip(ended, took)
            process.join()
        return counts, answered


def migrate_slot(nodes: list[Node]) -> None:
    Line(nodes[0].port).must(b"PKCLUSTER", b"MIGRATESLOT", b"%d" % SLOT, b"127.0.0.1", b"%d" % nodes[1].port)


def call_until_empty(nodes: list[Node], until: float, command: bytes, *rest: bytes) -> None:
    line = Line(nodes[0].port)
    while time.monotonic() < until:
        if line.must(command, b"127.0.0.1", b"%d" % nodes[1].port, *rest)[1] == 0:
            return


def move(way: str, nodes: list[Node], load: Load, limit_s: float) -> None:
    if way == "whole":
        return migrate_slot(nodes)
    load.where.value = MOVING
    # Commands that were sent otherwise must have ended.
    time.sleep(0.1)
    until = time.monotonic() + limit_s
    if way == "batches":
        call_until_empty(nodes, until, b"SLOTSMGRTTAGSLOT-ASYNC", b"5000", b"200", b"33554432", b"%d" % SLOT, b"500")
    else:
        call_until_empty(nodes, until, b"SLOTSMGRTSLOT", b"30000", b"%d" % SLOT)


def values(line: Line, names: list[bytes]) -> list[bytes | None]:
    """What a node has of some keys of the slot."""
    found = line.ask(b"MGET", *names)
    if isinstance(found, Failed):
        if str(found).startswith("MOVED "):
            return [None] * len(names)
        raise found
    return list(found)


def check(nodes: list[Node], data: Data, counts: dict[bytes, int]) -> int:
    """Exits unless everything is whole on exactly one node. Returns how many keys of the slot have moved."""
    lines, moved = [Line(node.port) for node in nodes], 0
    expected = [[(data.name(n), data.value(n)) for n in part] for part in data.parts()]
    in_moving = [(name, b"%d" % number) for name, number in counts.items() if name.startswith(b"moves")]
    for pairs in [*expected, in_moving]:
        there = [values(line, [name for name, _ in pairs]) for line in lines]
        for (name, value), old, new in zip(pairs, *there):
            if (old, new) not in ((value, None), (None, value)):
                sys.exit(f"{name!r} is not whole on exactly one node")
            moved += new is not None
    for name, number in counts.items():
        if name.startswith(b"stays") and lines[0].must(b"GET", name) != b"%d" % number:
            sys.exit(f"{name!r} has lost increments")
    return moved


def shown(answered: list[tuple[float, float]], begin: float, end: float) -> tuple[float, str]:
    """Commands per second between two moments, and how long they took."""
    took = sorted(took for ended, took in answered if begin <= ended < end)
    if not took:
        sys.exit("clients have not been answered at all")
    p50, p99, p999 = (took[int(len(took) * part)] * 1000 for part in (0.5, 0.99, 0.999))
    return len(took) / (end - begin), f"{p50:6.2f} {p99:6.1f} {p999:6.1f} {took[-1] * 1000:6.0f}"


def measure(way: str, opt: argparse.Namespace, base: str, data: Data) -> None:
    sharded = way == "whole"
    mode = ["--instance-mode", "sharding", "--slot-redirect", "on"] if sharded else []
    extra = ["--memory-budget", opt.memory, *mode, *opt.extra.split()]
    nodes = list[Node]()
    try:
        nodes += [Node(opt.haypile, os.path.join(base, f"{way}-{name}"), extra) for name in ("old", "new")]
        if sharded:
            Line(nodes[0].port).must(b"PKCLUSTER", b"ADDSLOTS", b"0-%d" % (SLOTS - 1))
        data.fill(nodes[0].port)
        time.sleep(3)
        load = Load.begin(opt.clients, [node.port for node in nodes], sharded, data)
        time.sleep(1)
        moments, threads = [time.monotonic()], [[node.threads() for node in nodes]]
        time.sleep(opt.seconds)
        moments.append(time.monotonic())
        threads.append([node.threads() for node in nodes])
        move(way, nodes, load, opt.limit)
        moments.append(time.monotonic())
        threads.append([node.threads() for node in nodes])
        if not sharded and Line(nodes[0].port).must(b"SLOTSINFO", b"%d" % SLOT, b"1") == []:
            load.where.value = NEW
        time.sleep(opt.seconds)
        moments.append(time.monotonic())
        counts, answered = load.end()
        moved, keys = check(nodes, data, counts), data.keys + opt.clients * COUNTERS
    finally:
        for node in nodes:
            node.stop()
    took = (moments[2] - moments[1]) * keys / max(moved, 1)
    rest = "" if moved == keys else f", computed from the {moved} of {keys} keys that have moved"
    print(f"{way}: {took:.1f} s{rest}")
    before = 0.0
    for name, begin, end in zip(("before", "during", "after"), moments, moments[1:]):
        rate, latency = shown(answered, begin, end)
        before = before or rate
        print(f"  {name:8} {rate:8.0f} {rate / before:6.0%}  {latency}", flush=True)
    if opt.threads:
        show_threads(moments, threads)


def show_threads(moments: list[float], threads: list[list[dict[str, tuple[float, float]]]]) -> None:
    """How much of a CPU threads have used and waited for, before and during the move."""
    for at, node in enumerate(("old", "new")):
        for name in threads[2][at]:
            cells = list[float]()
            for phase in (0, 1):
                begin, end = (threads[phase + more][at].get(name, (0.0, 0.0)) for more in (0, 1))
                cells += [100 * (b - a) / (moments[phase + 1] - moments[phase]) for a, b in zip(begin, end)]
            if max(cells) >= 1:
                ran, waited, ran_during, waited_during = cells
                print(f"    {node} {name:16} ran {ran:4.0f} % -> {ran_during:4.0f} %, waited {waited:4.0f} % -> {waited_during:4.0f} %")


def main() -> None:
    ask = argparse.ArgumentParser()
    ask.add_argument("--haypile", required=True)
    ask.add_argument("--mib", type=int, default=200, help="size of the slot")
    ask.add_argument("--value", type=int, default=1024, help="bytes of a value")
    ask.add_argument("--clients", type=int, default=4)
    ask.add_argument("--seconds", type=float, default=5, help="how long clients are measured before and after")
    ask.add_argument("--ways", default="whole,batches,keys")
    ask.add_argument("--limit", type=float, default=20, help="seconds after which a move in batches or key by key is stopped")
    ask.add_argument("--memory", default="1GiB", help="memory budget of each node")
    ask.add_argument("--extra", default="", help="more arguments for the nodes")
    ask.add_argument("--threads", action="store_true", help="show the CPU time of the nodes' threads")
    opt = ask.parse_args()
    data = Data((opt.mib << 20) // opt.value, opt.value)
    print(f"{data.keys} keys of {opt.value} bytes, {opt.clients} clients")
    print("              per s           p50 ms    p99  p99.9    max")
    # So that nodes are stopped and their data is removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    base = tempfile.mkdtemp(prefix="haypile-slot-move-")
    try:
        for way in opt.ways.split(","):
            measure(way, opt, base, data)
    finally:
        shutil.rmtree(base, ignore_errors=True)


if __name__ == "__main__":
    main()
