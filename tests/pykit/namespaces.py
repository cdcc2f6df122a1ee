"""Private namespaces for a test, and network namespaces that stand for machines."""

import os
import signal
import sys
from pathlib import Path

from .processes import run


def become_init(script: str) -> None:
    """Refuses to go on outside the namespaces that `script` makes, in which the test is process 1."""
    if os.getpid() != 1:
        sys.exit(f"This program changes the network and /run: start it with {script}.")
    # Process 1 ignores signals that it does not handle.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: os._exit(128 + number))
    # /run has the names of namespaces and the sockets of mounts.
    run("mount", "-n", "-t", "tmpfs", "-o", "mode=755", "run", "/run")
    ip("link set lo up")


def ip(arguments: str) -> None:
    run("ip", *arguments.split())


def enter(namespace: str) -> tuple[str, ...]:
    return ("nsenter", f"--net=/run/netns/{namespace}")


def with_memory(mib: int, meminfo: Path) -> tuple[str, ...]:
    """The words that show a command a machine with this much memory. Nothing enforces the amount."""
    meminfo.write_text(f"MemTotal: {mib * 1024} kB\n")
    return ("unshare", "--mount", "sh", "-c", 'mount --bind "$0" /proc/meminfo && exec "$@"', str(meminfo))


class Switch:
    """A bridge with the address SUBNET.254, in the named namespace or in that of the test."""

    def __init__(self, subnet: str, namespace: str | None = None, mtu: int = 1500) -> None:
        self.subnet = subnet
        self._mtu = mtu
        self._there = f"-n {namespace}" if namespace else ""
        ip(f"{self._there} link add switch up mtu {mtu} address 02:00:00:00:00:01 type bridge")
        ip(f"{self._there} address add {subnet}.254/24 dev switch")

    def add_host(self, name: str, address: str) -> None:
        """The host's namespace and its port of the switch are both called `name`."""
        ip(f"netns add {name}")
        peer = f"peer name eth0 mtu {self._mtu} netns {name}"
        ip(f"{self._there} link add name {name} up mtu {self._mtu} master switch type veth {peer}")
        ip(f"-n {name} address add {address}/24 dev eth0")
        for device in ("lo", "eth0"):
            ip(f"-n {name} link set {device} up")
        ip(f"-n {name} route add default via {self.subnet}.254")
