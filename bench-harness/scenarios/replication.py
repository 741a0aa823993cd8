"""What following costs: the primary's CPU per write with and without a replica, how far a replica is behind at a
fixed rate, how fast it applies what it missed, and how fast a copy is.

    bench-harness/run.py replication --haypile PATH [--rounds 3] [--count 200000] [--rate 10000]
"""
import argparse, contextlib, os, shutil, socket, statistics, subprocess, tempfile, threading, time
from large import Line, cpu_us
from servers import Server, free_port


def replication(port):
    line = Line(port)
    line.send("INFO", "replication")
    text = line.file.read(int(line.file.readline()[1:]))
    return dict(field.split(":", 1) for field in text.decode().split("\r\n") if ":" in field)


def rocksdb_us(pid):
    """What flushes and compactions have taken. Their threads live as long as the process."""
    threads = [f"{pid}/task/{thread}" for thread in os.listdir(f"/proc/{pid}/task")]
    return sum(cpu_us(thread) for thread in threads if open(f"/proc/{thread}/comm").read().startswith("rocksdb:"))


def wait_until(what, holds, patience_s=300):
    until = time.time() + patience_s
    while not holds():
        assert time.time() < until, what
        time.sleep(0.01)


class Recording:
    """What a primary says to a replica that comes through here, to be said again to another one."""

    def __init__(self, primary):
        self.bytes, self.listener = bytearray(), socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        threading.Thread(target=self.take, args=(primary,), daemon=True).start()

    def take(self, primary):
        replica, _ = self.listener.accept()
        primary = socket.create_connection(("127.0.0.1", primary))
        threading.Thread(target=pass_on, args=(replica, primary, None), daemon=True).start()
        pass_on(primary, replica, self.bytes)

    def play(self):
        """The port at which the next replica hears it."""
        def say():
            replica, _ = self.listener.accept()
            threading.Thread(target=pass_on, args=(replica, None, None), daemon=True).start()
            replica.sendall(self.bytes)
            self.kept = replica
        threading.Thread(target=say, daemon=True).start()
        return self.port


def pass_on(source, to, copy):
    """Until either of them has gone."""
    with contextlib.suppress(OSError):
        while said := source.recv(1 << 20):
            if copy is not None:
                copy.extend(said)
            if to:
                to.sendall(said)


# A log that has all that is written meanwhile.
LONG = ["--binlog-retention-bytes", "4GiB"]


def stop(processes, directory):
    for process in processes:
        process.terminate()
        process.wait()
    shutil.rmtree(directory, ignore_errors=True)


def main():
    ask = argparse.ArgumentParser()
    ask.add_argument("--haypile", required=True)
    ask.add_argument("--rounds", type=int, default=3)
    ask.add_argument("--count", type=int, default=200_000)
    ask.add_argument("--rate", type=int, default=10_000)
    ask.add_argument("--size", type=int, default=128)
    ask.add_argument("--writes", type=int, default=1_000_000, help="of the recorded stream, for each of three pipelines")
    opt = ask.parse_args()
    base, ports = tempfile.mkdtemp(prefix="haypile-replication-"), [int(free_port()), int(free_port())]

    def start(at, *args):
        command = [opt.haypile, "server", "--admin-bind", "", "--cores", "1", "--memory-budget", "1GiB", "--data-dir", os.path.join(base, str(at))]
        return Server([*command, *args], port=str(ports[at])).process

    def copy(keys, size):
        """Of what no log holds any more; each node's core has a CPU to itself."""
        short = ["--binlog-retention-bytes", "1MiB", "--binlog-segment-bytes", "4MiB"]
        servers = [start(at, *short, "--pin-cpus", str(at)) for at in (0, 1)]
        bench("-r", str(keys), "-n", str(keys), "--keys", "sequential", "-P", "64", size=size)
        time.sleep(4)
        began, cpu = time.time(), [cpu_us(server.pid) for server in servers]
        follow(True)
        took, bytes = time.time() - began, keys * size
        cpu = [(cpu_us(server.pid) - before) / 1e6 for server, before in zip(servers, cpu)]
        assert replication(ports[0])["copies_begun"] != "0"
        print(f"copy of {keys} keys of {size} bytes: {took:.1f} s, {bytes / took / 2**20:.0f} MiB/s of values; "
              f"CPU: {cpu[0]:.2f} s the primary's, {cpu[1]:.2f} the replica's")
        for at in (1, 0):
            stop([servers.pop()], os.path.join(base, str(at)))

    def apply_recorded(writes):
        """How fast a replica is that is sent records, and how fast one core was that made them."""
        made = {}
        for pipeline in (1, 16, 64):
            began = time.time()
            bench("-r", "1000000", "-n", str(writes), "-P", str(pipeline))
            made[pipeline] = writes / (time.time() - began)
        record = Recording(ports[0])
        servers.append(start(1, *LONG))
        begins = int(replication(ports[0])["master_repl_offset"])
        follow(True, record.port)
        stop(servers[::-1], os.path.join(base, "1"))
        servers.clear()
        servers.append(start(1, *LONG))
        began, before = time.time(), cpu_us(servers[0].pid)
        Line(ports[1]).line("REPLICAOF", "127.0.0.1", record.play())
        wait_until("all is applied", lambda: int(replication(ports[1])["slave_repl_offset"]) >= begins)
        took, cpu = time.time() - began, cpu_us(servers[0].pid) - before
        print(f"a recorded stream of {begins} writes, its primary stopped, is applied in {took:.1f} s, with {cpu / begins:.2f} us "
              f"of CPU each: {begins / took / 1000:.0f} thousand a second. One core had made "
              + ", ".join(f"{rate / 1000:.0f} (pipeline {pipeline}: {begins / took / rate:.2f} times)"
                          for pipeline, rate in made.items()))

    def bench(*args, size=opt.size):
        subprocess.run([opt.haypile, "bench", "-p", str(ports[0]), "-t", "set", "-d", str(size), "-c", "50", "-q",
                        "--warm-up-s", "0", *args], check=True, capture_output=True)

    def follow(on, port=ports[0]):
        Line(ports[1]).line("REPLICAOF", *(("127.0.0.1", port) if on else ("NO", "ONE")))
        if on:
            wait_until("the link is up", lambda: replication(ports[1]).get("master_link_status") == "up")
            wait_until("it has caught up", caught_up)

    def caught_up():
        return replication(ports[1])["slave_repl_offset"] == replication(ports[0])["master_repl_offset"]

    servers = []
    try:
        copy(3_000_000, 128)
        copy(900_000, 1024)
        servers += [start(at, *LONG) for at in (0, 1)]
        primary, replica = servers
        bench("-r", "1000000", "-n", "1000000", "--keys", "sequential", "-P", "64")
        follow(True)
        for pipeline in (1, 16):
            # By whether there is a replica. Flushes and compactions fall into any round, whichever wrote what they
            # take, so they are divided evenly.
            own, costs, compacted = {True: [], False: []}, [], rocksdb_us(primary.pid)
            for turn in range(opt.rounds):
                for on in (False, True) if turn % 2 else (True, False):
                    follow(on)
                    before, replica_before = cpu_us(primary.pid) - rocksdb_us(primary.pid), cpu_us(replica.pid)
                    bench("-r", "1000000", "-n", str(opt.count), "-P", str(pipeline))
                    if on:
                        wait_until("it has caught up", caught_up)
                        costs.append((cpu_us(replica.pid) - replica_before) / opt.count)
                    own[on].append((cpu_us(primary.pid) - rocksdb_us(primary.pid) - before) / opt.count)
            compacted = (rocksdb_us(primary.pid) - compacted) / opt.count / opt.rounds / 2
            ratios = [(on + compacted) / (off + compacted) for on, off in zip(own[True], own[False])]
            print(f"SET pipeline {pipeline}: the primary's CPU per write with a replica {statistics.median(ratios):.2f} "
                  f"({min(ratios):.2f} to {max(ratios):.2f}) times that without, {statistics.median(own[False]) + compacted:.2f} us; "
                  f"the replica's {statistics.median(costs):.2f} us")
        follow(True)
        lags = []
        load = subprocess.Popen([opt.haypile, "bench", "-p", str(ports[0]), "-t", "set", "-r", "1000000", "-c", "50", "-q",
                                 "--rate", str(opt.rate), "--seconds", "10"], stdout=subprocess.DEVNULL)
        while load.poll() is None:
            line, began = Line(ports[0]), time.time()
            line.line("SET", "lag", "x")
            line.line("WAIT", "1", "1000")
            lags.append((time.time() - began) * 1000)
            time.sleep(0.01)
        lags.sort()
        print(f"at {opt.rate} writes a second a write is acknowledged by the replica after p50 {lags[len(lags) // 2]:.1f}, "
              f"p99 {lags[len(lags) * 99 // 100]:.1f} ms ({len(lags)} looks)")
        stop([servers.pop()], os.path.join(base, "1"))
        apply_recorded(opt.writes)
    finally:
        stop(servers, base)


if __name__ == "__main__":
    main()
