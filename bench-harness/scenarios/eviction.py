"""What eviction costs: CPU per SET of a full cache, beside two servers that evict nothing.

    bench-harness/run.py eviction --haypile PATH --mib 256

The cache has `max_disk_bytes` and allkeys-lru, and gets only new keys. The first of the others has the same bound, and its keys, which
fill half of it, are overwritten. The second has no bound, and gets the same keys as the cache. Each is first sent as many bytes as the
bound, and then a quarter of that in each round. The CPU time includes compactions.
"""

import argparse
import statistics

from servers import Machine, Side

VALUE_BYTES = 1000
NEW_KEYS = 10**11


def cpu_us(machine: Machine, server: Side, sets: int, keys: int, seed: int) -> float:
    before = server.cpu_s()
    load = f"-t set -n {sets} -r {keys} -d {VALUE_BYTES} --compressible 0 -c 8 -P 16 --seed {seed}"
    machine.bench("-p", server.port, *load.split())
    server.come_to_rest()
    return (server.cpu_s() - before) / sets * 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--mib", type=int, default=256, help="the bound")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    machine, sets = Machine(options.haypile), options.mib * 2**20 // VALUE_BYTES
    budget = ["--memory-budget", "256MiB"]
    bounded = [*budget, "--max-disk-bytes", f"{options.mib}MiB"]
    with (
        machine.haypile(*bounded, "--maxmemory-policy", "allkeys-lru", cpus=machine.all_cpus) as cache,
        machine.haypile(*bounded, cpus=machine.all_cpus) as fitting,
        machine.haypile(*budget, cpus=machine.all_cpus) as unbounded,
    ):
        sides = {"evicting": (cache, NEW_KEYS), "overwriting within the bound": (fitting, sets // 2), "without a bound": (unbounded, NEW_KEYS)}
        for server, keys in sides.values():
            cpu_us(machine, server, sets, keys, 1)
        rounds = [[cpu_us(machine, server, sets // 4, keys, 2 + at) for server, keys in sides.values()] for at in range(options.rounds)]
    means = [statistics.mean(of_side) for of_side in zip(*rounds, strict=True)]
    for name, mean in zip(sides, means, strict=True):
        print(f"{name:30} {mean:6.1f} us per SET; evicting costs {means[0] / mean:.2f} times that")


if __name__ == "__main__":
    main()
