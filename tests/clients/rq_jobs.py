"""RQ: results, retries, dependencies, times, stopped jobs and workers that are killed. The workers import this file
too. Arguments: host, port."""

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

from redis import Redis
from rq import Queue, Retry, Worker
from rq.command import send_stop_job_command
from rq.job import Job
from rq.registry import FailedJobRegistry, ScheduledJobRegistry, StartedJobRegistry

if __name__ == "__main__":
    os.environ["SERVER"] = f"redis://{sys.argv[1]}:{sys.argv[2]}"
SERVER = os.environ["SERVER"]
LIMIT = 60
r = Redis.from_url(SERVER)


def add(x: int, y: int) -> int:
    return x + y


def flaky(key: str, failures: int) -> int:
    if (tries := r.incr(key)) <= failures:
        raise ValueError(f"try {tries}")
    return tries


def slow() -> None:
    time.sleep(LIMIT)


@contextmanager
def worker(*options: str):
    command = [sys.executable, "-m", "rq.cli", "worker", "--url", SERVER, "--quiet", *options, "high", "low"]
    process = subprocess.Popen(command, cwd=Path(__file__).parent)
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(LIMIT / 3)
        except subprocess.TimeoutExpired:
            # With Redis too, a worker can miss a signal that arrives between two jobs, and go back to BLPOP.
            process.terminate()
            process.wait(LIMIT)


def ends(job: Job, *states: str) -> Job:
    deadline = time.time() + LIMIT
    while (state := job.get_status(refresh=True)) not in states:
        assert time.time() < deadline, f"{job} is {state}"
        time.sleep(0.02)
    return job


def main() -> None:
    high, low = Queue("high", connection=r), Queue("low", connection=r)
    with worker("--with-scheduler", "--name", "first"):
        first = high.enqueue("rq_jobs.add", 1, 2)
        assert ends(first, "finished").return_value() == 3
        many = high.enqueue_many([Queue.prepare_data("rq_jobs.add", (n, n)) for n in range(5)])
        then = low.enqueue("rq_jobs.add", 2, 2, depends_on=[first, *many])
        assert ends(then, "finished").return_value() == 4
        assert [job.return_value() for job in many] == [0, 2, 4, 6, 8]

        failed = ends(high.enqueue("rq_jobs.flaky", "failed", 1), "failed")
        assert failed.latest_result().exc_string.endswith("ValueError: try 1\n")
        assert FailedJobRegistry(queue=high).get_job_ids() == [failed.id]
        failed.requeue()
        assert ends(failed, "finished").return_value() == 2
        retried = high.enqueue("rq_jobs.flaky", "retried", 2, retry=Retry(max=3, interval=[0, 1]))
        # RQ rounds the time down to a whole second, so the job may be due at once.
        due = int(time.time()) + 1
        later = low.enqueue_in(timedelta(seconds=1), "rq_jobs.add", 1, 1)
        assert later.id in ScheduledJobRegistry(queue=low) or time.time() >= due
        assert ends(later, "finished").return_value() == 2
        assert ends(retried, "finished").return_value() == 3

        running = ends(high.enqueue("rq_jobs.slow"), "started")
        send_stop_job_command(r, running.id)
        ends(running, "stopped", "failed")
        assert [worker.name for worker in Worker.all(connection=r)] == ["first"]
    assert Worker.all(connection=r) == []

    with worker("--worker-class", "rq.SimpleWorker") as killed:
        lost = ends(high.enqueue("rq_jobs.slow"), "started")
        killed.send_signal(signal.SIGKILL)
    started = StartedJobRegistry(queue=high)
    assert started.get_job_ids() == [lost.id]
    # When the job's time is over.
    started.cleanup(time.time() + 10_000)
    assert lost.get_status(refresh=True) == "failed" and started.count == 0


if __name__ == "__main__":
    main()
