"""Starts servers, loads them, and measures what that costs them."""

import contextlib
import ctypes
import json
import os
import shutil
import socket
import statistics
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kvrocks_loads import Load
from rows import Turn

ROOT = Path(__file__).parents[2]
LOGGED = ["--save", "", "--appendonly", "yes", "--appendfsync", "everysec", "--auto-aof-rewrite-percentage", "0"]
WAIT_SECONDS = 120
EVICT_EVERY_S = 0.2
# A server is at rest when it has used no more than this share of one CPU for so long.
REST_SHARE, REST_S = 0.04, 0.5
LONGEST_UNREST_S = 600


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


def table_files(directory: Path) -> list[Path]:
    return [Path(folder, name) for folder, _, names in os.walk(directory) for name in names if name.endswith((".sst", ".blob"))]


def evict(directory: Path) -> None:
    for path in table_files(directory):
        # A compaction may have deleted it.
        with contextlib.suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@contextlib.contextmanager
def uncached(directory: Path) -> Iterator[None]:
    """Otherwise the kernel would lend the server all the free memory of the machine."""
    ended = threading.Event()

    def keep_evicting() -> None:
        while not ended.wait(EVICT_EVERY_S):
            evict(directory)

    evict(directory)
    thread = threading.Thread(target=keep_evicting)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


class Server:
    """A server process on a free port. `cpus` is a list as taskset takes it; without it, the server may use all."""

    def __init__(self, command: list[str], cpus: str = "", environment: Mapping[str, str] | None = None, port: str = "") -> None:
        self.name = Path(command[0]).name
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

    def cpu_s(self) -> float:
        """Of all its threads, also those that have ended. /proc has it only in hundredths of a second."""
        clock = ctypes.c_int()
        if self.process.poll() is not None or ctypes.CDLL(None).clock_getcpuclockid(self.process.pid, ctypes.byref(clock)) != 0:
            raise SystemExit(f"{self.name} has ended")
        return time.clock_gettime(clock.value)

    def proc(self, file: str, name: str) -> int:
        lines = Path(f"/proc/{self.process.pid}/{file}").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(f"{name}:"))


class Side(Server):
    """A server whose costs are measured, with its data in `directory`. `bench` is the command that runs `haypile bench`."""

    def __init__(self, command: list[str], directory: Path, bench: list[str], rest_s: float, cpus: str = "", environment: Mapping[str, str] | None = None) -> None:
        self.directory, self.bench, self.rest_s = directory, bench, rest_s
        super().__init__(command, cpus, environment)

    def used(self) -> Turn:
        return {"cpu_us": self.cpu_s() * 1e6, "read_bytes": self.proc("io", "read_bytes"), "written_bytes": self.proc("io", "write_bytes")}

    def come_to_rest(self) -> None:
        deadline = time.monotonic() + LONGEST_UNREST_S
        while time.monotonic() < deadline:
            before = self.cpu_s()
            time.sleep(self.rest_s)
            if self.cpu_s() - before <= REST_SHARE * self.rest_s:
                return
        raise SystemExit(f"{self.name} does not come to rest")

    def files_mib(self) -> int:
        size = 0
        for path in table_files(self.directory):
            with contextlib.suppress(FileNotFoundError):
                size += path.stat().st_size
        return size >> 20

    def charged(self, load: Callable[[], Turn]) -> Turn:
        """Adds to the figures of a load what it has cost, until the background work that it caused has ended."""
        before, files = self.used(), set(table_files(self.directory))
        turn = load()
        self.come_to_rest()
        costs = {figure: (used - before[figure]) / turn["operations"] for figure, used in self.used().items()}
        # Only compactions delete table files.
        compacted = bool(files - set(table_files(self.directory)))
        return {**turn, **costs, "compacted": compacted, "resident_mib": self.proc("status", "VmHWM") >> 10, "files_mib": self.files_mib()}

    def run(self, load: Load, *words: str, under: tuple[str, ...] = ()) -> dict[str, Any]:
        """Runs a load, as the child of the command `under` if there is one. Returns all that `haypile bench` says of it."""
        with tempfile.NamedTemporaryFile("r") as output:
            command = [*under, *self.bench, "-p", self.port, "--json", output.name, *words, *load.words]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            if done.returncode != 0:
                raise SystemExit(f"{load.title} failed on {self.name}:\n{done.stdout}{done.stderr}")
            (outcome,) = json.load(output)["run"]["outcomes"]
        if load.check and (answer := self.call(*load.check[0])) != str(load.check[1]):
            raise SystemExit(f"{self.name} answers {' '.join(load.check[0])} with {answer}, not {load.check[1]}")
        return dict(outcome)

    def timed(self, load: Load, *words: str, under: tuple[str, ...] = ()) -> Turn:
        outcome = self.run(load, *words, under=under)
        latency = {f"{name}_ms": outcome["latency"][f"{name}_us"] / 1000 for name in ("p50", "p99")}
        return {"operations": outcome["operations"], "per_second": outcome["operations"] / outcome["seconds"], **latency}

    def turn(self, load: Load, *words: str, under: tuple[str, ...] = ()) -> Turn:
        with uncached(self.directory):
            return self.charged(lambda: self.timed(load, *words, under=under))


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


class Machine:
    """Servers share one CPU, by default the first, and the load has the others."""

    def __init__(self, haypile: str, rest_s: float = REST_S, cpu: int | None = None) -> None:
        cpus = [str(number) for number in sorted(os.sched_getaffinity(0))]
        self.binary, self.rest_s = haypile, rest_s
        self.server_cpu = cpus[0] if cpu is None else str(cpu)
        self.load_cpus = ",".join(other for other in cpus if other != self.server_cpu) or self.server_cpu
        self.all_cpus = ",".join(cpus)

    @contextlib.contextmanager
    def running(self, command: list[str], cpus: str, environment: Mapping[str, str]) -> Iterator[Side]:
        """The command must end with the option that names the data directory."""
        directory = tempfile.mkdtemp(prefix="haypile-bench-")
        try:
            bench = ["taskset", "-c", self.load_cpus, self.binary, "bench", "-q"]
            server = Side([*command, directory], Path(directory), bench, self.rest_s, cpus, environment)
            try:
                yield server
            finally:
                server.kill()
        finally:
            shutil.rmtree(directory)

    def haypile(self, *options: str, without: str = "", cpus: str = "") -> contextlib.AbstractContextManager[Side]:
        command = [self.binary, "server", "--admin-bind", "", "--cores", "1", "--shards", "1", *options, "--data-dir"]
        return self.running(command, cpus or self.server_cpu, {"HAYPILE_WITHOUT": without})

    def redis(self, binary: str, *options: str) -> contextlib.AbstractContextManager[Side]:
        return self.running([binary, "--bind", "127.0.0.1", *LOGGED, *options, "--dir"], self.server_cpu, {})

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
