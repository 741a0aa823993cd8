"""How fast data leaves a server and comes into one, beside what the disk writes.

    bench-harness/run.py transfer --haypile PATH [--mib 1024] [--value 1000] [--rounds 3]

Each round writes a file of the same size to the disk, exports a server with that much data, and imports the file into an
empty server and into a new directory. Sizes are those of the RDB file; CPU is that of all processes that take part.
"""
import argparse
import os
import resource
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from servers import Server

MIB = 1 << 20


def write_file(path: Path, size: int) -> None:
    """Writes as much as fast as the disk takes it, in the pieces in which an export writes."""
    piece = os.urandom(MIB)
    with path.open("wb", buffering=0) as file:
        for _ in range(size // MIB):
            file.write(piece)
        os.fsync(file.fileno())
    path.unlink()


def used_s(server: Server | None) -> float:
    """CPU time of a server and of the programs that have ended."""
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    return ended.ru_utime + ended.ru_stime + (server.cpu_s() if server else 0)


class Figures:
    def __init__(self, size: int) -> None:
        self.size = size
        self.found: dict[str, list[tuple[float, float]]] = {}

    def measure(self, name: str, server: Server | None, work: Callable[..., object], *arguments: str) -> None:
        began, used = time.monotonic(), used_s(server)
        work(*arguments)
        took, used = time.monotonic() - began, used_s(server) - used
        self.found.setdefault(name, []).append((self.size / MIB / took, used / took))

    def show(self) -> None:
        device = statistics.median(rate for rate, _ in self.found["the disk"])
        for name, of in self.found.items():
            rate = statistics.median(rate for rate, _ in of)
            busy = statistics.median(busy for _, busy in of)
            print(f"{name}: {rate:.0f} MiB a second, {rate / device:.2f} of the disk's, {busy:.1f} CPUs busy")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--mib", type=int, default=1024, help="the data")
    parser.add_argument("--value", type=int, default=1000, help="bytes of a value; they are random")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()

    def haypile(*arguments: str) -> None:
        subprocess.run([options.haypile, *arguments], check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def serve(data: Path) -> Server:
        return Server([options.haypile, "server", "--admin-bind", "", "--data-dir", str(data)])

    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        file = directory / "all.rdb"
        full = serve(directory / "full")
        try:
            keys = options.mib * MIB // options.value
            haypile("bench", "-p", full.port, "-t", "load", "-r", str(keys), "-d", str(options.value), "--random-values")
            haypile("export", "-p", full.port, str(file))
            figures, new = Figures(file.stat().st_size), str(directory / "new")
            for _ in range(options.rounds):
                figures.measure("the disk", None, lambda: write_file(directory / "plain", figures.size))
                figures.measure("export", full, haypile, "export", "-p", full.port, str(file))
                empty = serve(directory / "empty")
                try:
                    figures.measure("import into a server", empty, haypile, "import", str(file), "-p", empty.port)
                finally:
                    empty.close()
                figures.measure("import into a directory", None, haypile, "import", str(file), "--data-dir", new)
                shutil.rmtree(directory / "empty")
                shutil.rmtree(new)
            figures.show()
        finally:
            full.close()


if __name__ == "__main__":
    main()
