"""When the host of a virtual machine lets its CPUs stand still. No server here can answer then, whichever it is.

A thread of real-time priority on each CPU wakes up every millisecond and notes when it is late. That needs root.
"""
import os
import threading
import time
from typing import Any, Self

# A thread that is late by less may have waited for the kernel.
LATE_S = 0.0005
# Of a second in which both CPUs have stood still for less in all, a server's percentiles are its own.
QUIET_S = 0.001


class Stops:
    """Notes them while it is entered."""

    def __enter__(self) -> Self:
        self.found: list[tuple[float, float]] = []
        self.ended = threading.Event()
        cpus = sorted(os.sched_getaffinity(0))
        self.threads = [threading.Thread(target=self.watch, args=(cpu,), daemon=True) for cpu in cpus]
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.ended.set()
        for thread in self.threads:
            thread.join()

    def watch(self, cpu: int) -> None:
        # Both are about the calling thread alone.
        os.sched_setaffinity(0, {cpu})
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(50))
        while not self.ended.is_set():
            due = time.time() + 0.001
            time.sleep(0.001)
            if (late := time.time() - due) > LATE_S:
                self.found.append((due, late))

    def quiet(self, outcome: dict[str, Any]) -> list[dict[str, float]]:
        """The latencies of each second of a run of `haypile bench` in which the CPUs ran."""
        began = outcome["started_unix_ms"] / 1000

        def stood(second: int) -> float:
            return sum(late for at, late in self.found if second <= at + late - began and at - began < second + 1)

        return [of["latency"] for of in outcome["series"] if of["length_s"] == 1 and stood(of["second"]) < QUIET_S]
