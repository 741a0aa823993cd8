"""redis-py's RedisCluster on a cluster of several nodes. Arguments: host, port, and `check` or `work`.

`check` counts, scans and flushes keys, and reads from replicas. `work` writes and reads until its input ends. For each
line of its input, it waits until all works, and prints how many errors it has had since the line before.
"""

import contextlib
import select
import sys
import time

import redis
from redis.cluster import LoadBalancingStrategy, RedisCluster

HOST, PORT, TASK = sys.argv[1], int(sys.argv[2]), sys.argv[3]
KEYS = sorted(f"py:{i}".encode() for i in range(30))
PATIENCE_SECONDS = 60
READS = 12


def finds_each_key_once(client: RedisCluster) -> bool:
    scanned = sorted(client.scan_iter(match="py:*", count=1000))
    return scanned == KEYS == sorted(client.keys("py:*", target_nodes=RedisCluster.PRIMARIES))


def hits(ports: list[int]) -> list[int]:
    """How many reads have found their key, on the node of each port."""
    return [redis.Redis(HOST, port).info("stats")["keyspace_hits"] for port in ports]


def served(client: RedisCluster, key: bytes) -> list[int]:
    """Reads a key, and says how often its primary and each of its replicas have served it."""
    ports = [node.port for node in client.nodes_manager.slots_cache[client.keyslot(key)]]
    before = hits(ports)
    assert [client.get(key) for _ in range(READS)] == [key] * READS
    return [now - then for now, then in zip(hits(ports), before, strict=True)]


def check() -> None:
    client = RedisCluster(host=HOST, port=PORT)
    for key in KEYS:
        assert client.set(key, key) is True
    # As with Redis, DBSIZE and KEYS go to a single node unless the caller names others.
    assert client.dbsize(target_nodes=RedisCluster.PRIMARIES) == len(KEYS)
    assert finds_each_key_once(client)
    assert all(client.cluster_countkeysinslot(client.keyslot(key)) == 1 for key in KEYS)
    replicas = RedisCluster(
        host=HOST, port=PORT, load_balancing_strategy=LoadBalancingStrategy.ROUND_ROBIN_REPLICAS
    )
    everywhere = RedisCluster(host=HOST, port=PORT, load_balancing_strategy=LoadBalancingStrategy.ROUND_ROBIN)
    for key in KEYS[:6]:
        assert served(client, key) == [READS, 0, 0]
        # The replicas need a moment for the key, and after a start for their first sync.
        deadline = time.monotonic() + PATIENCE_SECONDS
        while None in (replicas.get(key), replicas.get(key)) or served(replicas, key) != [0, READS // 2, READS // 2]:
            assert time.monotonic() < deadline, served(replicas, key)
        assert served(everywhere, key) == [READS // 3] * 3
    assert finds_each_key_once(replicas)
    assert client.flushall()
    assert redis.Redis(HOST, PORT).dbsize() == 0


def work() -> None:
    client = RedisCluster(host=HOST, port=PORT)
    errors, deadline = 0, None
    while True:
        if deadline is None and select.select([sys.stdin], [], [], 0.05)[0]:
            if not sys.stdin.readline():
                return
            deadline = time.monotonic() + PATIENCE_SECONDS
        assert deadline is None or time.monotonic() < deadline, "it does not find each key once"
        try:
            for key in KEYS:
                value = str(time.monotonic_ns()).encode()
                assert client.set(key, value) is True
                # A primary that is killed may take its last writes with it.
                errors += client.get(key) != value
            # A master refuses a scan while it may not serve its slots.
            with contextlib.suppress(redis.exceptions.ClusterDownError):
                if deadline is not None and finds_each_key_once(client):
                    print(errors, flush=True)
                    errors, deadline = 0, None
        except (redis.ConnectionError, redis.TimeoutError, redis.exceptions.ClusterDownError) as error:
            # The client retries without a pause, so it gives up before any election can end.
            print(repr(error), file=sys.stderr)
            errors += 1


{"check": check, "work": work}[TASK]()
