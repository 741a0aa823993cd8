"""What clients notice while the nodes of a cluster are stopped and started again, one after the other.

    bench-harness/run.py restarting --haypile PATH [--rate 2000] [ARGUMENT...]

Three nodes with three copies of each slot; further arguments are for the nodes. Clients ask one node for all keys while the
others are restarted, and then another one.
"""
import argparse
import json
import os
import signal
import subprocess
import tempfile
import time

from majority import ask, start

PORTS = [7801, 7802, 7803]
# `.ci/cluster` starts a node again after ten seconds.
SECONDS = 30


def restart(port: int) -> None:
    """Stops a node, and waits until it serves again."""
    before = ask(port, "INFO", "server").split("process_id:")[1].split()[0]
    os.kill(int(before), signal.SIGTERM)
    end = time.monotonic() + 60
    while time.monotonic() < end:
        time.sleep(0.5)
        try:
            if before not in ask(port, "INFO", "server"):
                return
        except subprocess.CalledProcessError:
            pass
    raise SystemExit(f"the node on port {port} does not come back")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--rate", default="2000", help="operations a second")
    options, further = parser.parse_known_args()
    cluster, _ = start(options.haypile, PORTS[0], *further)
    try:
        for asked, restarted in ((PORTS[0], PORTS[1:]), (PORTS[1], PORTS[:1])):
            with tempfile.NamedTemporaryFile("r") as output:
                seconds = str(SECONDS * len(restarted))
                load = ["bench", "-q", "-t", "mixed", "-p", str(asked), "--rate", options.rate, "--seconds", seconds]
                running = subprocess.Popen([options.haypile, *load, "--json", output.name], stdout=subprocess.DEVNULL)
                for port in restarted:
                    began = time.monotonic()
                    restart(port)
                    time.sleep(max(0.0, began + SECONDS - 5 - time.monotonic()))
                running.wait()
                (outcome,) = json.load(output)["run"]["outcomes"]
            latency = outcome["latency"]
            print(
                f"{len(restarted)} restarted: {outcome['operations']} operations, {outcome['errors']} errors, "
                f"p99.9 {latency['p999_us'] / 1000:.1f} ms, slowest {latency['max_us'] / 1000:.0f} ms"
            )
    finally:
        cluster.terminate()
        cluster.wait()


if __name__ == "__main__":
    main()
