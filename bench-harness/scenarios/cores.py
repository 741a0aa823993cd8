"""What an operation costs on a node of two cores, beside nodes of one: through the cores' own ports, and through the
plain one.

The two nodes of one core run side by side, each on a CPU of its own. So in both cases the machine has the same work:
each core as many connections, half of them from either CPU, where as many processes make the load, and a neighbour
that shares its caches and its memory.

    bench-harness/run.py cores --haypile PATH [--rounds 5] [--seconds 3]
"""
import argparse, json, os, shutil, statistics, subprocess, tempfile
from forwarding import cpu_us
from servers import Server, free_port

CPUS = [0, 1]
# Of each process that makes load. For each core there is one on either CPU.
CONNECTIONS = 12


class Node:
    def __init__(self, haypile, base, cpus):
        self.haypile, self.cpus, cores = haypile, cpus, str(len(cpus))
        self.out = os.path.join(base, "-".join(map(str, cpus)))
        self.server = Server(
            [haypile, "server", "--admin-bind", "", "--cores", cores, "--shards", cores, "--data-dir", self.out, "--slot-hash", "crc16",
             "--shard-aware-ports", "on", "--shard-aware-port-base", free_port()], ",".join(map(str, cpus)))

    def begin(self, *load):
        self.before = cpu_us(self.server.process.pid)
        self.runs = [(cpu, f"{self.out}.{core}.{cpu}.json") for core in self.cpus for cpu in CPUS]
        self.loads = [subprocess.Popen(
            ["taskset", "-c", str(cpu), self.haypile, "bench", "-p", self.server.port, "-q", "-c", str(CONNECTIONS),
             "--json", run, *load], stdout=subprocess.DEVNULL) for cpu, run in self.runs]

    def end(self):
        """CPU time in microseconds, operations, and operations a second."""
        assert all([load.wait() == 0 for load in self.loads])
        spent = cpu_us(self.server.process.pid) - self.before
        runs = [json.load(open(run))["run"]["outcomes"][0] for _, run in self.runs]
        return spent, sum(run["operations"] for run in runs), sum(run["operations"] / run["seconds"] for run in runs)


def measure(nodes, *load):
    """Microseconds of CPU for each operation, and operations a second of them all."""
    for node in nodes:
        node.begin(*load)
    spent, operations, speed = map(sum, zip(*[node.end() for node in nodes]))
    return spent / operations, speed


def main():
    ask = argparse.ArgumentParser()
    ask.add_argument("--haypile", required=True)
    ask.add_argument("--rounds", type=int, default=5)
    ask.add_argument("--seconds", type=float, default=3)
    ask.add_argument("--keys", type=int, default=100_000, help="for each core")
    ask.add_argument("--tests", default="get,set")
    ask.add_argument("--pipelines", default="1,16")
    opt = ask.parse_args()
    base, nodes = tempfile.mkdtemp(prefix="haypile-cores-"), []
    try:
        for cpus in ([0], [1], CPUS):
            nodes.append(Node(opt.haypile, base, cpus))
        ones, two = nodes[:2], nodes[2:]
        for of, keys in ((ones, opt.keys), (two, 2 * opt.keys)):
            measure(of, "-t", "load", "-r", str(keys))
        for test in opt.tests.split(","):
            for pipeline in opt.pipelines.split(","):
                load = ["-t", test, "-P", pipeline, "--seconds", str(opt.seconds), "--warm-up-s", "0", "-r"]
                ratios = {"own ports": [], "plain port": []}
                for _ in range(opt.rounds):
                    one = measure(ones, *load, str(opt.keys), "--cluster")
                    for name, more in (("own ports", ["--cluster"]), ("plain port", [])):
                        cost, speed = measure(two, *load, str(2 * opt.keys), *more)
                        ratios[name].append((cost / one[0], speed / one[1]))
                for name, of in ratios.items():
                    cpu, speed = zip(*of)
                    print(f"{test.upper()} pipeline {pipeline}, {name}: CPU {statistics.median(cpu):.2f} "
                          f"({min(cpu):.2f} to {max(cpu):.2f}), throughput {statistics.median(speed):.2f} "
                          f"({min(speed):.2f} to {max(speed):.2f}) times that of two nodes of one core", flush=True)
    finally:
        for node in nodes:
            node.server.kill()
        shutil.rmtree(base)


if __name__ == "__main__":
    main()
