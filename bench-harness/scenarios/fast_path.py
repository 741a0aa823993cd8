"""What a fast path saves: CPU per operation with it, relative to a server that has it turned off.

    bench-harness/run.py fast-path --haypile PATH name-tables -t zadd,hset,sadd -r 1000000 -P 16 --seconds 2 --rounds 7

Further options go to `haypile bench compare`. src/base/util/fast_paths.rs lists the names.
"""

import argparse

from ratios import spread
from servers import Machine


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("name", help="the fast path")
    options, load = parser.parse_known_args()
    machine = Machine(options.haypile)
    with machine.haypile(without=options.name) as without, machine.haypile() as usual:
        for result in machine.compare(without, usual, *load):
            off, on = result.cpu_us()
            print(f"{result.test:8} {spread(result.cpu_ratios(), 2)}  {on:.2f} us with it, {off:.2f} us without")


if __name__ == "__main__":
    main()
