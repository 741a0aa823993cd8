"""Celery with this server as broker and result store. The workers import this file too. Arguments: host, port.

With ON_DEFAULTS set, Celery keeps its default settings, and everything is in the first database."""

import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import contextmanager
from pathlib import Path

import redis
from celery import Celery, Task, chain, chord, group
from celery.exceptions import TaskRevokedError

if __name__ == "__main__":
    os.environ["SERVER"] = f"redis://{sys.argv[1]}:{sys.argv[2]}"
SERVER = os.environ["SERVER"]
LIMIT = 60

ON_DEFAULTS = "ON_DEFAULTS" in os.environ
BROKER, BACKEND, OWN = (f"{SERVER}/{0 if ON_DEFAULTS else database}" for database in range(3))

app = Celery("celery_tasks", broker=BROKER, backend=BACKEND)
if not ON_DEFAULTS:
    app.conf.update(
        broker_transport_options={"queue_order_strategy": "priority"},
        broker_connection_retry_on_startup=True,
        task_acks_late=True,
        task_track_started=True,
        worker_prefetch_multiplier=1,
    )
r = redis.Redis.from_url(OWN, decode_responses=True)


@app.task
def add(x: int, y: int) -> int:
    return x + y


@app.task
def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task(bind=True, max_retries=3)
def flaky(self: Task) -> int:
    if (tries := r.incr("tries")) < 3:
        raise self.retry(countdown=0.1)
    return tries


@app.task
def fail() -> None:
    raise ValueError("on purpose")


@app.task
def note(what: int) -> None:
    r.rpush("notes", what)


@app.task
def slow_at_first(key: str) -> int:
    if (times := r.incr(key)) == 1:
        time.sleep(LIMIT)
    return times


@contextmanager
def worker(*options: str):
    command = [sys.executable, "-m", "celery", "-A", "celery_tasks", "worker", "--loglevel", "warning"]
    process = subprocess.Popen([*command, *options], cwd=Path(__file__).parent)
    try:
        yield process
    finally:
        process.terminate()
        process.wait(LIMIT)


def until(holds: Callable[[], bool]) -> None:
    deadline = time.time() + LIMIT
    while not holds():
        assert time.time() < deadline, "it takes too long"
        time.sleep(0.02)


def fails_with(kind: type[Exception], result) -> None:
    try:
        result.get(timeout=LIMIT)
    except kind:
        return
    raise AssertionError(f"{result} did not fail with {kind}")


def check_results() -> None:
    numbers = list(range(10))
    assert add.delay(1, 2).get(timeout=LIMIT) == 3
    assert group(add.s(n, n) for n in numbers)().get(timeout=LIMIT) == [2 * n for n in numbers]
    assert chord((add.s(n, n) for n in numbers), total.s())().get(timeout=LIMIT) == 90
    assert chain(add.s(1, 1), add.s(2), group(add.s(1), add.s(2)), total.s())().get(timeout=LIMIT) == 11
    assert flaky.delay().get(timeout=LIMIT) == 3
    fails_with(ValueError, fail.delay())
    fails_with(ValueError, chord([add.s(1, 1), fail.s()], total.s())())


def check_control() -> None:
    begun = time.time()
    assert add.apply_async((1, 1), countdown=0.5).get(timeout=LIMIT) == 2 and time.time() - begun >= 0.5
    late = add.apply_async((1, 1), countdown=2)
    late.revoke()
    fails_with(TaskRevokedError, late)
    running = slow_at_first.delay("revoked")
    until(lambda: r.exists("revoked") if ON_DEFAULTS else running.state == "STARTED")
    running.revoke(terminate=True)
    fails_with(TaskRevokedError, running)
    assert len(app.control.broadcast("ping", reply=True, limit=1, timeout=LIMIT)) == 1


def main() -> None:
    with worker("--concurrency", "2"):
        check_results()
        check_control()
    if not ON_DEFAULTS:
        check_priorities()


def check_priorities() -> None:
    for priority in (9, 3, 0, 6):
        note.apply_async((priority,), priority=priority)
    with worker("--pool", "solo"):
        until(lambda: r.llen("notes") == 4)
    assert r.lrange("notes", 0, -1) == ["0", "3", "6", "9"]
    assert app.control.purge() == 0


if __name__ == "__main__":
    main()
