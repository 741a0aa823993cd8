"""Dramatiq on its defaults: messages, delays, retries, and results of groups and pipelines. The workers import this
file too. Arguments: host, port."""

import os
import subprocess
import sys
import time
from pathlib import Path

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

if __name__ == "__main__":
    os.environ["SERVER"] = f"redis://{sys.argv[1]}:{sys.argv[2]}"
SERVER = os.environ["SERVER"]
WAIT = {"block": True, "timeout": 60_000}

broker = RedisBroker(url=SERVER)
# Otherwise redis-py ends each wait for a result after five seconds, which a worker may need to start.
broker.add_middleware(Results(backend=RedisBackend(url=f"{SERVER}?socket_timeout=120")))
dramatiq.set_broker(broker)


@dramatiq.actor(store_results=True)
def add(x: int, y: int) -> int:
    return x + y


@dramatiq.actor(store_results=True, min_backoff=10, max_backoff=50, queue_name="flaky")
def flaky() -> int:
    if (tries := broker.client.incr("tries")) < 3:
        raise ValueError(f"try {tries}")
    return tries


def main() -> None:
    # It waits in the queue until there is a worker.
    early = add.send(1, 2)
    command = [sys.executable, "-m", "dramatiq", "dramatiq_actors", "--processes", "1"]
    worker = subprocess.Popen(command, cwd=Path(__file__).parent)
    try:
        assert early.get_result(**WAIT) == 3
        sums = dramatiq.group(add.message(n, n) for n in range(10)).run()
        assert list(sums.get_results(**WAIT)) == [2 * n for n in range(10)]
        assert (add.message(1, 1) | add.message(2)).run().get_result(**WAIT) == 4
        begun = time.time()
        assert add.send_with_options(args=(2, 3), delay=300).get_result(**WAIT) == 5
        assert time.time() - begun >= 0.3
        assert flaky.send().get_result(**WAIT) == 3
        for queue in ("default", "flaky"):
            broker.join(queue, timeout=WAIT["timeout"])
    finally:
        worker.terminate()
        worker.wait(60)


if __name__ == "__main__":
    main()
