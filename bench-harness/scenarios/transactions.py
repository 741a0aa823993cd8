"""What a transaction over two nodes costs: MULTI with two SETs, in a cluster of three nodes with `majority`.

    bench-harness/run.py transactions --haypile PATH [--clients 50] [--seconds 5] [--rounds 5]

All clients talk to one node, and each waits for its replies. One key is always on that node. The other one is there too, or
on another node; the two kinds take turns. CPU is that of all nodes together.
"""
import argparse
import csv
import random
import select
import socket
import time
from binascii import crc32

from forwarding import cpu_us
from majority import ask, start
from rows import Row, Turn, alternating, head, table

PORT = 7101
SLOTS = 1024
REPLY = b"+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n+OK\r\n"


def keys_of(port: int) -> list[str]:
    """Some tens of thousands of keys whose primary is this node."""
    # For each range its ends, then address, port, id and metadata of its primary.
    fields = next(csv.reader([ask(PORT, "CLUSTER", "SLOTS")]))
    ranges = zip(fields[0::6], fields[1::6], fields[3::6], strict=True)
    slots = {slot for first, last, node in ranges if node == str(port) for slot in range(int(first), int(last) + 1)}
    return [key for key in (f"key:{number}" for number in range(100_000)) if crc32(key.encode()) % SLOTS in slots]


def turn(pids: list[str], keys: tuple[list[str], list[str]], clients: int, seconds: float) -> Turn:
    def send(client: socket.socket) -> None:
        sets = "".join(f"SET {random.choice(of_node)} value\r\n" for of_node in keys)
        client.sendall(f"MULTI\r\n{sets}EXEC\r\n".encode())

    received = {socket.create_connection(("127.0.0.1", PORT)): b"" for _ in range(clients)}
    before, began, count = sum(map(cpu_us, pids)), time.monotonic(), 0
    for client in received:
        send(client)
    while received:
        for client in select.select(list(received), [], [])[0]:
            received[client] += (piece := client.recv(4096))
            if not piece or not REPLY.startswith(received[client]):
                raise SystemExit(f"unexpected replies: {received[client]!r}")
            if received[client] == REPLY:
                received[client], count = b"", count + 1
                if time.monotonic() < began + seconds:
                    send(client)
                else:
                    del received[client]
                    client.close()
    took = time.monotonic() - began
    # The nodes delete the last decisions.
    time.sleep(0.6)
    return {"cpu_us": (sum(map(cpu_us, pids)) - before) / count, "per_second": count / took}


def compare(haypile: str, clients: int, seconds: float, rounds: int, consistency: str) -> Row:
    cluster, _ = start(haypile, PORT, "--cluster-consistency", consistency)
    try:
        ports = [int(port) for port in sorted(set(next(csv.reader([ask(PORT, "CLUSTER", "SLOTS")]))[3::6]))]
        pids = [ask(port, "INFO", "server").split("process_id:")[1].split()[0] for port in ports]
        own, other = keys_of(PORT), keys_of(ports[1])
        title = f"{clients} clients" if clients > 1 else "One client"
        return alternating("multi", title, rounds, lambda side, _: turn(pids, (own, (other, own)[side]), clients, seconds))
    finally:
        cluster.terminate()
        cluster.wait()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--haypile", required=True, help="the binary")
    parser.add_argument("--clients", type=int, default=50)
    parser.add_argument("--seconds", type=float, default=5)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--consistency", default="majority")
    options = parser.parse_args()
    row, figures = compare(options.haypile, options.clients, options.seconds, options.rounds, options.consistency), ["cpu_us", "per_second"]
    print(table(head("On two nodes / on one", figures), [row.cells(figures)]))


if __name__ == "__main__":
    main()
