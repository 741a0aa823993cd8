"""Measures how a node's throughput grows with its cores on this machine, from one core to the default number, and draws it.

Each step starts a new node with so many cores, and gives each core the same number of keys and connections. The data fits
in memory. The load runs on the same machine, with a thread for every two cores, so the last steps compete with it for
the CPUs. The CPU time that the server takes for an operation shows how it scales without that.
"""

import argparse
import json
import os
import statistics
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from servers import Machine, Server

KEY = "key:__rand_int__"
LOADS = {
    "GET, pipeline 16": ["-P", "16", "-t", "get"],
    "SET, pipeline 16": ["-P", "16", "-t", "set"],
    "GET": ["-t", "get"],
    "MGET of 20": ["--", "MGET", *[KEY] * 20],
    "MSET of 10": ["--", "MSET", *[KEY, "__data__"] * 10],
}
CONNECTIONS_PER_CORE = 32
KEYS_PER_CORE = 100_000
COLOURS = ["#1f77b4", "#d62728", "#2ca02c", "#9467bd", "#ff7f0e"]
# Of the plot within the picture.
LEFT, TOP, WIDTH, HEIGHT = 60, 40, 560, 320


@dataclass
class Step:
    cores: int
    per_second: float
    cpu_us: float


def run(binary: str, server: Server, cores: int, words: list[str]) -> Step:
    size = ["-c", str(CONNECTIONS_PER_CORE * cores), "-r", str(KEYS_PER_CORE * cores), "--threads", str((cores + 1) // 2)]
    with tempfile.NamedTemporaryFile("r") as output:
        before = server.cpu_s()
        command = [binary, "bench", "-q", "-p", server.port, "-d", "200", "--json", output.name, *size, *words]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise SystemExit(f"{' '.join(command)}:\n{done.stdout}{done.stderr}")
        outcome = json.load(output)["run"]["outcomes"][0]
    return Step(cores, outcome["operations"] / outcome["seconds"], (server.cpu_s() - before) * 1e6 / outcome["operations"])


def doubling(most: int) -> Iterator[int]:
    yield from (1 << power for power in range((most - 1).bit_length()))
    yield most


def picture(steps: dict[str, list[Step]], counts: list[int]) -> str:
    """Each load's throughput as a multiple of that at the first step."""
    most = max(counts[-1] / counts[0], *(step.per_second / of[0].per_second for of in steps.values() for step in of))

    def point(cores: int, times: float) -> tuple[float, float]:
        return LEFT + WIDTH * cores / counts[-1], TOP + HEIGHT * (1 - times / most)

    def text(x: float, y: float, words: object, anchor: str = "middle", colour: str = "black") -> str:
        return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" fill="{colour}">{words}</text>'

    def line(points: list[tuple[float, float]], colour: str) -> str:
        return f'<polyline fill="none" stroke="{colour}" stroke-width="2" points="{" ".join(f"{x:.0f},{y:.0f}" for x, y in points)}"/>'

    parts = [text(LEFT, 22, f"Throughput, in times of that with {counts[0]} core(s)", "start"), text(LEFT + WIDTH / 2, 398, "cores")]
    parts.append(line([point(0, most), point(0, 0), point(counts[-1], 0)], "black"))
    parts += [text(point(cores, 0)[0], TOP + HEIGHT + 18, cores) for cores in counts]
    parts += [text(LEFT - 8, point(0, most * at / 4)[1] + 4, f"{most * at / 4:.1f}", "end") for at in range(5)]
    lines = {name: [point(step.cores, step.per_second / of[0].per_second) for step in of] for name, of in steps.items()}
    lines["in proportion"] = [point(cores, cores / counts[0]) for cores in counts]
    for at, ((name, points), colour) in enumerate(zip(lines.items(), [*COLOURS, "#999"], strict=True)):
        parts += [line(points, colour), text(LEFT + WIDTH + 16, TOP + 20 * (at + 1), name, "start", colour)]
    head = '<svg xmlns="http://www.w3.org/2000/svg" width="780" height="410" font-family="sans-serif" font-size="13">'
    return "\n".join([head, '<rect width="100%" height="100%" fill="white"/>', *parts, "</svg>\n"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--haypile", required=True)
    parser.add_argument("--cores", type=int, nargs="+", help="the steps; by default 1, 2, 4 and so on")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", default="3", help="of each round")
    parser.add_argument("--picture", type=Path, default=Path("scaling.svg"))
    options = parser.parse_args()
    machine = Machine(options.haypile)
    counts = sorted(options.cores or doubling(max(2, len(os.sched_getaffinity(0)) * 3 // 4)))
    steps: dict[str, list[Step]] = {name: [] for name in LOADS}
    print("| Cores | Load | Operations a second | Server's CPU for each, µs |\n|---|---|---|---|")
    for cores in counts:
        command = [options.haypile, "server", "--admin-bind", "", "--cores", str(cores), "--data-dir"]
        with machine.running(command, "", {}) as server:
            run(options.haypile, server, cores, ["-t", "load"])
            for name, words in LOADS.items():
                rounds = [run(options.haypile, server, cores, ["--seconds", options.seconds, *words]) for _ in range(options.rounds)]
                step = Step(cores, statistics.median(of.per_second for of in rounds), statistics.median(of.cpu_us for of in rounds))
                steps[name].append(step)
                print(f"| {cores} | {name} | {step.per_second:,.0f} | {step.cpu_us:.1f} |", flush=True)
    options.picture.write_text(picture(steps, counts))
    print(f"\nThe picture is in {options.picture}.")


if __name__ == "__main__":
    main()
