"""Shows which thread would limit the writes of a large cluster: the CPU time of each kind of thread for a command, and how
the busiest thread of that kind compares with the mean core.

Three nodes run on this machine, and each gets the same load. With more cores than CPUs, the times include switches between
threads that a large machine would not have.
"""

import argparse
import contextlib
import json
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from servers import Server, free_port, wait_until

KEY = "key:__rand_int__"
LOADS = {
    "SET, pipeline 16": ["-P", "16", "--", "SET", KEY, "__data__"],
    "MSET of 10": ["--", "MSET", *[KEY, "__data__"] * 10],
}
KINDS = ["core", "replication", "replication worker", "registry"]


def kind_of(name: str) -> str:
    kind, _, number = name.rpartition("-")
    if not number.isdigit():
        return name
    return "replication worker" if kind == "replication" else kind


def threads_us(server: Server) -> dict[tuple[str, str], float]:
    """By kind and id."""
    spent = {}
    for task in Path(f"/proc/{server.process.pid}/task").iterdir():
        # A thread may have ended.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            spent[kind_of((task / "comm").read_text().strip()), task.name] = int((task / "schedstat").read_text().split()[0]) / 1000
    return spent


def load(binary: str, nodes: list[Server], words: list[str]) -> int:
    """Returns the number of commands."""
    with tempfile.TemporaryDirectory() as directory:
        outputs = [Path(directory, node.port) for node in nodes]
        commands = [[binary, "bench", "-q", "-p", node.port, "--json", str(to), *words] for node, to in zip(nodes, outputs, strict=True)]
        running = [subprocess.Popen(command, stdout=subprocess.DEVNULL) for command in commands]
        if {process.wait() for process in running} != {0}:
            raise SystemExit(f"this has failed: {' '.join(commands[0])}")
        return sum(int(json.loads(output.read_text())["run"]["outcomes"][0]["operations"]) for output in outputs)


def measure(binary: str, nodes: list[Server], cores: int, words: list[str]) -> list[str]:
    """A cell for each kind. Threads that a core starts have its name, so the mean is by the number of cores."""
    before = [threads_us(node) for node in nodes]
    commands = load(binary, nodes, words)
    # The replicas catch up.
    time.sleep(1)
    spent = [{key: us - then.get(key, 0) for key, us in threads_us(node).items()} for node, then in zip(nodes, before, strict=True)]
    by_kind = [{kind: [us for (of, _), us in node.items() if of == kind] for kind in KINDS} for node in spent]
    cells = []
    for kind in KINDS:
        busiest = max(max(node[kind], default=0) * cores / sum(node["core"]) for node in by_kind)
        cells.append(f"{statistics.mean(sum(node[kind]) for node in by_kind) / commands:.2f} ({busiest:.1f})")
    return [f"{commands:,}", *cells]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--haypile", required=True)
    parser.add_argument("--cores", type=int, default=24, help="of each node; 24 is the default for 32 CPUs")
    parser.add_argument("--seconds", default="15", help="of each load")
    options = parser.parse_args()
    ports = [free_port() for _ in range(3)]
    url = f"haypile://{','.join(f'127.0.0.1:{port}' for port in ports)}/threads"
    server = [options.haypile, "server", "--admin-bind", "", "--cores", str(options.cores), "--memory-budget", "3GiB", "--cluster", url]
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        nodes = []
        for port in ports:
            nodes.append(Server([*server, "--data-dir", f"{directory}/{port}"], port=port))
            stack.callback(nodes[-1].kill)
        status = [options.haypile, "cluster", "status", url]
        wait_until("the cluster serves", lambda: subprocess.run(status, capture_output=True, check=False).returncode == 0)
        print("A node's µs for each command of the cluster, and in parentheses the busiest thread in times of the mean core.\n")
        print(f"| Load | Commands | {' | '.join(KINDS)} |\n{'|---' * (len(KINDS) + 2)}|")
        for name, words in LOADS.items():
            size = ["-c", "100", "-r", "1000000", "-d", "200", "--seconds", options.seconds]
            print(f"| {name} | {' | '.join(measure(options.haypile, nodes, options.cores, [*size, *words]))} |", flush=True)


if __name__ == "__main__":
    main()
