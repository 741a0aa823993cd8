"""Django's cache and sessions, with django-redis and with Django's own backend, on their defaults. Arguments: host,
port."""

import sys

import django
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import caches

LOCATION = f"redis://{sys.argv[1]}:{sys.argv[2]}"
settings.configure(
    SECRET_KEY="test",
    CACHES={
        "default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": LOCATION},
        "own": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": LOCATION},
    },
)
django.setup()
MANY = {f"page:{n}": n for n in range(30)}

for cache in (caches["default"], caches["own"]):
    cache.set("user", {"name": "x"})
    assert cache.get("user") == {"name": "x"} and not cache.add("user", 1) and cache.touch("user", 100)
    assert cache.get_or_set("views", 1) == 1 and cache.incr("views", 2) == 3 and cache.decr("views") == 2
    cache.set_many(MANY, 100)
    assert cache.get_many([*MANY, "absent"]) == MANY
    assert cache.incr_version("user") == 2 and cache.get("user", version=2) == {"name": "x"}
    cache.delete_many(list(MANY)[1:])
    assert cache.get_many(MANY) == {"page:0": 0}
    cache.clear()
    assert cache.get("page:0") is None

cache = caches["default"]
cache.set_many(MANY)
assert sorted(cache.iter_keys("page:*")) == sorted(cache.keys("page:*")) == sorted(MANY)
assert 0 < cache.ttl("page:1") <= 300 and cache.persist("page:1") and cache.ttl("page:1") is None
assert cache.delete_pattern("page:*") == len(MANY) and cache.keys("page:*") == []
with cache.lock("lock"):
    assert not cache.lock("lock").acquire(blocking=False)

session = SessionStore()
session["cart"] = [1, 2]
session.save()
session.cycle_key()
assert SessionStore(session.session_key)["cart"] == [1, 2]
