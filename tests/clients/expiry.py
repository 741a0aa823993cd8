"""redis-py: lifetimes. Arguments: host, port."""

import datetime
import sys
import time

import redis

r = redis.Redis(host=sys.argv[1], port=int(sys.argv[2]))

begun = time.time()


def is_rest_of(seconds, left):
    """Whether so much can be left of a lifetime that this script has set. TTL rounds to whole seconds."""
    return seconds - (time.time() - begun) - 1 <= left <= seconds


r.set("k", "v", ex=100)
assert is_rest_of(100, r.ttl("k"))
assert is_rest_of(100, r.pttl("k") / 1000)
assert r.persist("k") is True
assert r.ttl("k") == -1
assert r.ttl("none") == -2
assert r.expire("k", datetime.timedelta(hours=1)) is True
assert is_rest_of(3600, r.ttl("k"))
assert r.expire("k", 50, gt=True) is False
assert r.expire("k", 50, lt=True) is True
assert r.expire("k", 50, nx=True) is False
r.set("k", "w", keepttl=True)
assert is_rest_of(50, r.ttl("k"))
r.set("k", "w")
assert r.ttl("k") == -1
at = int(time.time()) + 1000
assert r.expireat("k", at) is True
assert r.expiretime("k") == at
assert r.pexpiretime("k") == at * 1000
assert r.getex("k", px=20) == b"w"
time.sleep(0.05)
assert r.get("k") is None
assert r.exists("k") == 0
r.psetex("p", 20, "v")
r.setex("s", 1000, "v")
assert r.get("s") == b"v"
time.sleep(0.05)
assert r.keys() == [b"s"]
r.setex("s", 1, "v")
time.sleep(1.05)
assert r.keys() == []
r.set("k", "v")
assert r.expire("k", -1) is True
assert r.exists("k") == 0
