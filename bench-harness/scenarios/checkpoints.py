"""Do clients notice checkpoints?

    bench-harness/run.py checkpoints --haypile PATH [--rounds 5] [--seconds 8] [--keys 500000]

Reads and writes at half of the rate that the server can take, each operation due at its own moment (open loop), in turns
without checkpoints and with one after the other. Prints percentiles of both, and their ratio.
"""
import argparse
import json
import shutil
import statistics
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

from servers import Server

SHOWN = {"p50_us": "p50", "p99_us": "p99", "p999_us": "p99.9", "max_us": "longest"}


class Load:
    """Runs `haypile bench` on a server that has all keys."""

    def __init__(self, binary: str, server: Server, keys: int, directory: Path) -> None:
        self.command = [binary, "bench", "-p", server.port, "-r", str(keys), "-d", "256", "--random-values", "-q"]
        self.outcome = directory / "outcome.json"

    def begin(self, *options: str) -> subprocess.Popen[bytes]:
        return subprocess.Popen([*self.command, "--json", str(self.outcome), *options], stdout=subprocess.DEVNULL)

    def end(self, running: subprocess.Popen[bytes]) -> dict[str, Any]:
        if running.wait() != 0:
            raise SystemExit("the load has failed")
        outcome: dict[str, Any] = json.loads(self.outcome.read_text())["run"]["outcomes"][0]
        return outcome


def checkpoint(server: Server, dumps: Path) -> float:
    """Makes one, and returns how long it took."""
    began = time.monotonic()
    said = subprocess.run(["redis-cli", "-p", server.port, "SAVE"], capture_output=True, text=True, check=True).stdout
    if said != "OK\n":
        raise SystemExit(said)
    took = time.monotonic() - began
    shutil.rmtree(dumps)
    return took


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=8, help="length of a turn")
    parser.add_argument("--keys", type=int, default=500_000)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        server = Server([options.haypile, "server", "--admin-bind", "", "--data-dir", str(directory / "data")])
        try:
            load = Load(options.haypile, server, options.keys, directory)
            load.end(load.begin("-t", "load"))
            mixed = ["-t", "mixed", "--write-percent", "50"]
            most = load.end(load.begin(*mixed, "--seconds", "5"))
            rate = int(most["operations"] / most["seconds"] / 2)
            print(f"{rate} operations a second", flush=True)
            found: dict[bool, list[dict[str, int]]] = {False: [], True: []}
            for turn in range(2 * options.rounds):
                saves, took = turn % 4 in (1, 2), []
                running = load.begin(*mixed, "--rate", str(rate), "--seconds", str(options.seconds))
                while saves and running.poll() is None:
                    took.append(checkpoint(server, directory / "data/dump"))
                found[saves].append(load.end(running)["latency"])
                shown = ", ".join(f"{name} {found[saves][-1][field]}" for field, name in SHOWN.items())
                said = f"{len(took)} checkpoints of {statistics.median(took) * 1000:.0f} ms" if took else "no checkpoint"
                print(f"{said}: {shown} us", flush=True)
            for field, name in SHOWN.items():
                without, during = (statistics.median(turn[field] for turn in found[saves]) for saves in (False, True))
                print(f"{name}: {without:.0f} and {during:.0f} us, {during / without:.2f} times")
        finally:
            server.close()


if __name__ == "__main__":
    main()
