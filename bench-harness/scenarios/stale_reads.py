"""How often a read at a replica misses the write that the primary has just acknowledged, beside Redis.

    bench-harness/run.py stale-reads --haypile PATH --redis PATH

One client writes, reads at once, and pauses for a millisecond. It needs the Python package redis.
"""

import argparse
import contextlib
import time

from servers import Machine, Side

WRITES = 2000


def stale_percent(servers: list[Side]) -> float:
    # Here, so that --help works without it.
    import redis

    primary, replica = (redis.Redis(port=int(server.port)) for server in servers)
    primary.incr("count")
    if primary.wait(1, 4000) != 1:
        raise SystemExit("the replica does not follow")
    stale = 0
    for _ in range(WRITES):
        stale += str(primary.incr("count")).encode() != replica.get("count")
        time.sleep(0.001)
    return 100 * stale / WRITES


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--redis", default="redis-server")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    commands = {
        "haypile": [options.haypile, "server", "--admin-bind", "", "--memory-budget", "256MiB", "--data-dir"],
        "Redis": [options.redis, "--bind", "127.0.0.1", "--save", "", "--repl-diskless-sync-delay", "0", "--dir"],
    }
    machine = Machine(options.haypile)
    with contextlib.ExitStack() as stack:
        pairs = {name: [stack.enter_context(machine.running(command, "", {})) for _ in range(2)] for name, command in commands.items()}
        for primary, replica in pairs.values():
            replica.call("REPLICAOF", "127.0.0.1", primary.port)
        for _ in range(options.rounds):
            print("; ".join(f"{name} {stale_percent(pair):.2f} %" for name, pair in pairs.items()), flush=True)


if __name__ == "__main__":
    main()
