"""Starts servers, and compares them in interleaved rounds with `haypile bench compare`."""

import contextlib
import json
import os
import shutil
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

LOGGED = ["--save", "", "--appendonly", "yes", "--appendfsync", "everysec", "--auto-aof-rewrite-percentage", "0"]
WAIT_SECONDS = 120


def free_port() -> str:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return str(free.getsockname()[1])


def wait_until(what: str, is_true: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not is_true():
        if time.monotonic() > deadline:
            raise SystemExit(f"waited in vain until {what}")
        time.sleep(0.02)


class Server:
    """A server process on a free port. `cpus` is a list as taskset takes it; without it, the server may use all."""

    def __init__(self, command: list[str], cpus: str = "", environment: Mapping[str, str] | None = None, port: str = "") -> None:
        self.port = port or free_port()
        self.command = [*(["taskset", "-c", cpus] if cpus else []), *command, "--port", self.port]
        self.environment = {**os.environ, **(environment or {})}
        self.start()

    def start(self) -> None:
        self.process = subprocess.Popen(self.command, env=self.environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        wait_until("the server answers", lambda: self.process.poll() is not None or self.call("PING") == "PONG")
        if self.process.poll() is not None:
            raise SystemExit(f"did not start: {' '.join(self.command)}")

    def call(self, *words: str) -> str:
        command = ["redis-cli", "-p", self.port, *words]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()

    def close(self) -> None:
        self.process.terminate()
        self.process.wait()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def resident_mib(self) -> float:
        pages = int(Path(f"/proc/{self.process.pid}/statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGE_SIZE") / 2**20


@dataclass
class Result:
    """One test of a comparison. Each list has a figure for each round."""

    test: str
    base: list[dict[str, Any]]
    other: list[dict[str, Any]]

    def cpu_ratios(self) -> list[float]:
        return [other["server_cpu_us"] / base["server_cpu_us"] for base, other in zip(self.base, self.other, strict=True)]

    def cpu_us(self) -> tuple[float, float]:
        base, other = (statistics.median(turn["server_cpu_us"] for turn in side) for side in (self.base, self.other))
        return base, other

    def p99_ms(self) -> tuple[float, float]:
        base, other = (statistics.median(turn["outcome"]["latency"]["p99_us"] for turn in side) for side in (self.base, self.other))
        return base / 1000, other / 1000


class Machine:
    """Servers share the first CPU, and the load has the others."""

    def __init__(self, haypile: str) -> None:
        first, *others = sorted(os.sched_getaffinity(0))
        self.binary = haypile
        self.server_cpu = str(first)
        self.load_cpus = ",".join(map(str, others or [first]))

    @contextlib.contextmanager
    def running(self, command: list[str], cpus: str, environment: Mapping[str, str]) -> Iterator[Server]:
        """The command must end with the option that names the data directory."""
        directory = tempfile.mkdtemp(prefix="haypile-bench-")
        try:
            server = Server([*command, directory], cpus, environment)
            try:
                yield server
            finally:
                server.kill()
        finally:
            shutil.rmtree(directory)

    def haypile(self, *options: str, without: str = "", cpus: str = "") -> contextlib.AbstractContextManager[Server]:
        command = [self.binary, "server", "--admin-bind", "", "--cores", "1", "--shards", "1", *options, "--data-dir"]
        return self.running(command, cpus or self.server_cpu, {"HAYPILE_WITHOUT": without})

    def redis(self, binary: str) -> contextlib.AbstractContextManager[Server]:
        return self.running([binary, "--bind", "127.0.0.1", *LOGGED, "--dir"], self.server_cpu, {})

    def bench(self, *words: str) -> None:
        command = ["taskset", "-c", self.load_cpus, self.binary, "bench", *words, "-q"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise SystemExit(f"{' '.join(command)}:\n{done.stdout}{done.stderr}")

    def compare(self, base: Server, other: Server, *words: str) -> list[Result]:
        sides = [f"{name}=127.0.0.1:{server.port}@{server.process.pid}" for name, server in (("base", base), ("other", other))]
        with tempfile.NamedTemporaryFile("r") as output:
            self.bench("compare", *sides, *words, "--json", output.name)
            tests = json.load(output)["comparison"]["tests"]
        return [Result(test["test"], *(side["turns"] for side in test["sides"])) for test in tests]
