"""Several hosts on one machine: network namespaces at a switch, each behind a link of a given speed. Needs root, `ip` and `tc`.

The switch is a namespace, too, so the machine's own network stays as it is. Clients run there.
"""
import contextlib
import ctypes
import os
import subprocess
from collections.abc import Iterator

CLONE_NEWNET = 0x4000_0000
# What a link sends at once, and what waits at one of its ends before packets are dropped.
QUEUE = ["burst", "128kb", "limit", "1mb"]


def run(*words: str) -> None:
    subprocess.run(words, check=True)


def enter(namespace: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(namespace, CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "entering a network namespace")


@contextlib.contextmanager
def inside(name: str) -> Iterator[None]:
    """Sockets, threads and processes that this thread makes meanwhile belong to that namespace."""
    with open("/proc/thread-self/ns/net") as before, open(f"/run/netns/{name}") as there:
        enter(there.fileno())
        try:
            yield
        finally:
            enter(before.fileno())


class Host:
    def __init__(self, name: str, number: int) -> None:
        self.name = name
        self.address = f"10.0.0.{number + 1}"
        self.port_of_switch = f"port{number}"

    def plug_in(self) -> None:
        run("ip", "link", "add", self.port_of_switch, "type", "veth", "peer", "name", "eth0", "netns", self.name)
        run("ip", "link", "set", self.port_of_switch, "master", "switch", "up")
        run("ip", "-n", self.name, "address", "add", f"{self.address}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            run("ip", "-n", self.name, "link", "set", device, "up")

    def set_speed(self, gbit: float) -> None:
        """Of both directions."""
        bucket = ["root", "tbf", "rate", f"{gbit}gbit", *QUEUE]
        run("tc", "qdisc", "replace", "dev", self.port_of_switch, *bucket)
        run("tc", "-n", self.name, "qdisc", "replace", "dev", "eth0", *bucket)


@contextlib.contextmanager
def network(count: int) -> Iterator[list[Host]]:
    """So many hosts. The calling thread is at their switch meanwhile."""
    switch = f"haypile-{os.getpid()}"
    hosts = [Host(f"{switch}-{number}", number) for number in range(count)]
    with contextlib.ExitStack() as stack:
        for name in [switch, *(host.name for host in hosts)]:
            run("ip", "netns", "add", name)
            stack.callback(run, "ip", "netns", "delete", name)
        stack.enter_context(inside(switch))
        run("ip", "link", "add", "switch", "up", "type", "bridge")
        run("ip", "address", "add", "10.0.0.254/24", "dev", "switch")
        for host in hosts:
            host.plug_in()
        yield hosts
