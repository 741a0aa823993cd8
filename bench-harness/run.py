#!/usr/bin/env python3
"""Runs a benchmark scenario: starts servers in a temporary directory, loads them, and prints what it measured."""

import runpy
import sys
from pathlib import Path

SCENARIOS = {
    "report": "every figure of docs/benchmarks.md and the README; with --write it updates them",
    "beside-kvrocks": "CPU per operation beside Kvrocks, with ten times more data than memory",
    "json-and-bloom": "the same for JSON documents and Bloom filters",
    "applications": "the same for sessions, timelines, backlogs and scripts; also at a fixed rate",
    "small-changes": "the same for small changes to larger values, with the bytes that they write",
    "latency": "latency at fixed rates beside Kvrocks and Redis, as a chart",
    "bulk-load": "how evenly a bulk load goes, and how long a quiet client waits beside it",
    "fill": "the same for ten minutes, without a pipeline",
    "stale-reads": "how often a read at a replica misses the write before it, beside Redis",
    "pages": "sorted sets in pages beside those without",
    "scrub": "the CPU time of a cold GET during a scrub and without",
    "ratios": "the part of `report` beside Redis, under redis-benchmark; also over TLS",
    "beside-redis": "the same for GET and SET",
    "types-beside-redis": "the same for collections, including range reads",
    "costs": "every command on 40,000 entries beside Redis: alone, in a script, and in a transaction",
    "programs": "scripts, transactions and pub/sub beside Redis",
    "large": "rank and index in large sorted sets; reading and deleting a huge hash",
    "cores": "a node with two cores beside two nodes with one",
    "scaling": "throughput and CPU per operation from one core to all, as a chart",
    "threads": "which thread would limit the writes of a large cluster",
    "fast-path": "what each fast path saves: a server with it beside one without",
    "beyond-memory": "latency, disk reads and restarts with more data than memory",
    "cold": "latency of a hot key while its core reads other keys from disk",
    "eviction": "CPU per SET of a full cache, beside servers that evict nothing",
    "checkpoints": "latency while backups are made",
    "transfer": "speed of export and import",
    "replication": "the cost of a replica, its lag, and the speed of a full sync",
    "majority": "the cost of waiting for a majority of a cluster",
    "transactions": "the cost of a transaction over two nodes",
    "forwarding": "the cost of a command that another node runs",
    "slot-move": "what clients notice while a slot moves to another node",
    "joining": "how fast a new node gets its share of a cluster (needs root)",
    "restarting": "what clients notice of a rolling restart",
    "soak": "an hour of load, backups and restarts on a cluster: whether it stays level, and loses nothing",
}
# The names that stand for another script with some options. The user's own options come later, and so win.
SHORTCUTS = {
    "ratios": "report_redis --pipeline 1 --keys 100000",
    "beside-redis": "report_redis --tests get,set --hot 100000 --count 250000 --rounds 4",
    "types-beside-redis": "report_redis --tests hset,hget,lpush,lrange_100,lpop,sadd,zadd,zrangebyscore_10,xadd --keys 100000 --rounds 4",
    "fill": "bulk_load --seconds 600 --budget-mib 512 --cores 1 --size 1024 --keys sequential --connections 50 --pipeline 1",
}


def usage() -> str:
    lines = [f"  {name:<20}{what}" for name, what in SCENARIOS.items()]
    head = f"usage: run.py SCENARIO --haypile PATH [OPTION...]\n\n{__doc__}\n"
    return "\n".join([head, *lines, "", "`run.py SCENARIO --help` describes a scenario and its options."])


def main() -> None:
    # The links beside this file, such as `ratios.py`, stand for the scenario of their name.
    name = Path(sys.argv[0]).stem.replace("_", "-")
    if name not in SCENARIOS:
        name = sys.argv.pop(1) if len(sys.argv) > 1 else "--help"
    if name in ("-h", "--help"):
        print(usage())
        return
    if name not in SCENARIOS:
        print(f"run.py: there is no scenario {name!r}\n\n{usage()}", file=sys.stderr)
        raise SystemExit(2)
    # Scenarios import each other; the links must not be found instead.
    folder = Path(__file__).resolve().parent / "scenarios"
    sys.path[0] = str(folder)
    sys.dont_write_bytecode = True
    script, *options = SHORTCUTS.get(name, name.replace("-", "_")).split()
    sys.argv[1:1] = options
    runpy.run_path(str(folder / f"{script}.py"), run_name="__main__")


if __name__ == "__main__":
    main()
