"""redis-py: commands that wait, and replies of many entries. Arguments: host, port."""

import sys
import threading
import time

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

HOST, PORT = sys.argv[1], int(sys.argv[2])


def client(**options):
    """Never sends a command twice: redis-py does after a timeout, and a second push is not the first."""
    return redis.Redis(host=HOST, port=PORT, socket_timeout=120, retry=Retry(NoBackoff(), 0), **options)


r = client()


class Waiter(threading.Thread):
    """Runs a command on a connection of its own and keeps what it answers."""

    def __init__(self, *command, times_out=False):
        super().__init__(daemon=True)
        self.command, self.reply = command, None
        self.own = client()
        self.id = self.own.client_id()
        self.start()
        deadline = time.time() + 10
        while r.info("clients")["blocked_clients"] == 0 or not self.waits():
            if times_out and not self.is_alive():
                break
            assert time.time() < deadline, f"{command} does not wait"
            time.sleep(0.01)

    def waits(self):
        """The command is listed as soon as it has begun, but has its place in the queue only once it is blocked."""
        own = [c for c in r.client_list() if int(c["id"]) == self.id]
        return any(c["cmd"] == self.command[0].lower() and "b" in c["flags"] for c in own)

    def run(self):
        try:
            self.reply = self.own.execute_command(*self.command)
        except redis.RedisError as error:
            self.reply = error

    def answer(self):
        self.join(10)
        assert not self.is_alive(), f"{self.command} still waits"
        return self.reply


# Woken by a push, whichever core the key is on.
for key in ("q:1", "q:2", "q:3", "q:4"):
    waiter = Waiter("BLPOP", key, 0)
    r.rpush(key, "item")
    assert waiter.answer() == [key.encode(), b"item"] or waiter.reply == (key.encode(), b"item"), waiter.reply
    assert r.exists(key) == 0

# A value of another type is not what it waits for.
waiter = Waiter("BLPOP", "other", 0)
r.zadd("other", {"member": 1})
r.delete("other")
r.rpush("other", "item")
assert list(waiter.answer()) == [b"other", b"item"], waiter.reply

# Unless another of its keys has that by now: nobody else is woken for it.
first, second = Waiter("BLPOP", "text", "job", 0), Waiter("BLPOP", "job", 0)
r.set("text", "v")
r.rpush("job", "item")
assert isinstance(first.answer(), redis.ResponseError), first.reply
assert list(second.answer()) == [b"job", b"item"], second.reply

# Who waits there for another type keeps the wake-up from nobody.
for other in (("BZPOPMIN", "mixed", 0), ("XREAD", "BLOCK", 0, "STREAMS", "mixed", "$"), ("BLPOP", "mixed", 0)):
    first = Waiter(*other)
    if other[0] == "BLPOP":
        second = Waiter("BZPOPMAX", "mixed", 0)
        r.zadd("mixed", {"item": 1})
    else:
        second = Waiter("BLPOP", "mixed", 0)
        r.rpush("mixed", "item")
    assert list(second.answer())[:2] == [b"mixed", b"item"], second.reply
    # It may just be looking.
    while r.client_unblock(first.id) == 0:
        time.sleep(0.01)
    assert not first.answer(), first.reply

# A database that is swapped in brings its lists along.
waiter = Waiter("BLPOP", "swapped", 0)
client(db=1).rpush("swapped", "item")
r.swapdb(0, 1)
assert list(waiter.answer()) == [b"swapped", b"item"], waiter.reply
r.swapdb(0, 1)

# Several keys, on several shards; the one that gets something answers.
waiter = Waiter("BRPOP", "many:a", "many:b", "many:c", "many:d", 0)
r.rpush("many:c", "1", "2")
assert list(waiter.answer()) == [b"many:c", b"2"], waiter.reply
assert r.lrange("many:c", 0, -1) == [b"1"]

# First come, first served.
waiters = []
for _ in range(3):
    waiters.append(Waiter("BLPOP", "fair", 0))
r.rpush("fair", "1", "2", "3")
assert [list(w.answer())[1] for w in waiters] == [b"1", b"2", b"3"], [w.reply for w in waiters]

# Streams: what comes after $ is after what was there when it began to wait; all who wait get it.
r.xadd("stream", {"f": "old"})
readers = [Waiter("XREAD", "BLOCK", 0, "STREAMS", "stream", "$") for _ in range(2)]
new = r.xadd("stream", {"f": "new"})
for reader in readers:
    [[name, [[entry, fields]]]] = reader.answer()
    assert (name, entry) == (b"stream", new), reader.reply
r.xgroup_create("stream", "group", "$")
consumer = Waiter("XREADGROUP", "GROUP", "group", "me", "BLOCK", 0, "STREAMS", "stream", ">")
new = r.xadd("stream", {"f": "newer"})
assert consumer.answer()[0][1][0][0] == new
assert r.xpending("stream", "group")["pending"] == 1
assert r.xread({"stream": "$"}, block=100) in ([], {})
# Each entry goes to one consumer of a group, and to the other group, too.
r.xgroup_create("stream", "other", "$")
consumers = []
for group in ("group", "group", "other", "group"):
    consumers.append(Waiter("XREADGROUP", "GROUP", group, "me", "COUNT", 1, "BLOCK", 0, "STREAMS", "stream", ">"))
with r.pipeline() as entries:
    for at in range(3):
        entries.xadd("stream", {"f": at})
    ids = entries.execute()
found = [consumer.answer()[0][1][0][0] for consumer in consumers]
assert found == [ids[0], ids[1], ids[0], ids[2]], (found, ids)
# A group ends with its stream.
consumer = Waiter("XREADGROUP", "GROUP", "group", "me", "BLOCK", 0, "STREAMS", "stream", ">")
r.set("stream", "text")
assert str(consumer.answer()).startswith("WRONGTYPE "), consumer.reply
ENDS = ["DEL stream", "RENAME stream renamed", "PEXPIRE stream 300", "FLUSHDB", "FLUSHALL"]
for end in [*ENDS, "XGROUP DESTROY stream group"]:
    r.delete("stream")
    r.xgroup_create("stream", "group", "$", mkstream=True)
    consumer = Waiter("XREADGROUP", "GROUP", "group", "me", "BLOCK", 0, "STREAMS", "stream", ">")
    r.execute_command(*end.split())
    gone = "NOGROUP No such key 'stream' or consumer group 'group' in XREADGROUP with GROUP option"
    assert str(consumer.answer()) == gone, (end, str(consumer.reply))

# Sorted sets.
waiter = Waiter("BZPOPMIN", "z:1", "z:2", 0)
r.zadd("z:2", {"b": 2, "a": 1})
assert list(waiter.answer())[:2] == [b"z:2", b"a"], waiter.reply
assert r.zcard("z:2") == 1

# Time ends it.
begun = time.time()
assert r.blpop("none", timeout=0.3) is None
assert 0.25 < time.time() - begun < 5
assert r.execute_command("BLMOVE", "none", "other", "LEFT", "RIGHT", 0.05) is None

# What waits moves on, and what it moves can wake another.
chain = Waiter("BLPOP", "chain:2", 0)
mover = Waiter("BLMOVE", "chain:1", "chain:2", "LEFT", "RIGHT", 0)
r.rpush("chain:1", "x")
assert mover.answer() == b"x" and list(chain.answer()) == [b"chain:2", b"x"]

# A waiting client that goes takes nothing with it.
gone = Waiter("BLPOP", "gone", 0)
gone.own.connection_pool.disconnect()
r.client_kill_filter(_id=gone.id)
time.sleep(0.2)
r.rpush("gone", "kept")
assert r.lrange("gone", 0, -1) == [b"kept"]
assert r.info("clients")["blocked_clients"] == 0

# CLIENT UNBLOCK.
waiter = Waiter("BLPOP", "unblock", 0)
assert r.client_unblock(waiter.id) == 1
assert waiter.answer() is None, waiter.reply
waiter = Waiter("BLPOP", "unblock", 0)
assert r.client_unblock(waiter.id, error=True) == 1
assert isinstance(waiter.answer(), redis.ResponseError) and "UNBLOCKED" in str(waiter.reply)
assert r.client_unblock(waiter.id) == 0

# A key of another type wakes and is an error only where Redis has one: SET does not wake.
waiter = Waiter("BLPOP", "typed", 0.5, times_out=True)
r.set("typed", "v")
assert waiter.answer() is None, waiter.reply

# Replies of many entries arrive whole, in both protocols, and what follows them is in its place.
COUNT = 60_000
p = r.pipeline(transaction=False)
for base in range(0, COUNT, 1000):
    p.hset("long:hash", mapping={f"field:{i}": i for i in range(base, base + 1000)})
    p.rpush("long:list", *range(base, base + 1000))
    p.sadd("long:set", *(f"m{i}" for i in range(base, base + 1000)))
p.execute()
for protocol in (2, 3):
    own = client(protocol=protocol)
    pipe = own.pipeline(transaction=False)
    pipe.hgetall("long:hash").ping().lrange("long:list", 0, -1).hkeys("long:hash").smembers("long:set").get("typed")
    whole, pong, items, fields, members, value = pipe.execute()
    assert pong is True and value == b"v"
    assert whole == {f"field:{i}".encode(): str(i).encode() for i in range(COUNT)}
    assert items == [str(i).encode() for i in range(COUNT)]
    assert set(fields) == set(whole) and len(fields) == COUNT
    assert set(members) == {f"m{i}".encode() for i in range(COUNT)}

r.config_set("reply-max-elements", 1000)
try:
    r.hgetall("long:hash")
    raise AssertionError("more elements than a reply may have")
except redis.ResponseError as error:
    assert "reply-max-elements" in str(error), error
assert len(r.lrange("long:list", 0, 999)) == 1000
r.config_set("reply-max-elements", 0)
