"""redis-py over TLS. Arguments: host, port, the directory of the certificates."""

import sys
import threading

import redis

HOST, PORT, FILES = sys.argv[1], int(sys.argv[2]), sys.argv[3]


def connect():
    return redis.Redis(
        host=HOST,
        port=PORT,
        ssl=True,
        ssl_ca_certs=FILES + "ca.crt",
        ssl_certfile=FILES + "client.crt",
        ssl_keyfile=FILES + "client.key",
    )


r = connect()
assert r.ping() is True

# Many records in both directions, and several commands in one.
large = bytes(range(256)) * 20_000
assert r.set("large", large) is True
assert r.get("large") == large
pipeline = r.pipeline(transaction=False)
for i in range(5_000):
    pipeline.set(f"key:{i}", i).get(f"key:{i}")
assert pipeline.execute() == [x for i in range(5_000) for x in (True, b"%d" % i)]

# What the server sends by itself.
listener = connect().pubsub()
listener.subscribe("news")
assert listener.get_message(timeout=10)["type"] == "subscribe"
assert r.publish("news", "today") == 1
assert listener.get_message(timeout=10)["data"] == b"today"
threading.Timer(0.2, lambda: connect().rpush("queue", "job")).start()
assert r.blpop("queue", timeout=10) == (b"queue", b"job")

# Each of these uses a key of one core and then a key of the other, so it moves wherever it has arrived.
for i in range(4):
    client = redis.Redis(connection_pool=connect().connection_pool, single_connection_client=True)
    for key in (f"counter:{i}", f"sum:{i}"):
        for n in range(1, 600):
            assert client.incr(key) == n
