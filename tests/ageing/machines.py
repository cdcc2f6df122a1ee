"""Machines as network namespaces on one bridge, and the processes that run on them."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

from .timeline import PATIENCE, Failure

MIB = 1 << 20
SUBNET = "10.77.0"


def run(*command: str | Path) -> str:
    """Returns the output of a command that must succeed."""
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=PATIENCE)
    if done.returncode != 0:
        raise Failure(f"{' '.join(map(str, command))}: {done.stdout}{done.stderr}".strip())
    return done.stdout


def sizes_below(root: Path) -> Iterator[tuple[str, float]]:
    """The path below `root` and the allocated MiB of each file."""
    for parent, _, names in os.walk(root):
        for name in names:
            path = f"{parent}/{name}"
            # The server may have deleted the file since the listing.
            with contextlib.suppress(FileNotFoundError):
                yield path.removeprefix(str(root)), os.stat(path).st_blocks * 512 / MIB


def ip(arguments: str) -> None:
    run("ip", *arguments.split())


def make_network() -> None:
    """Makes the bridge, and a private /run for the names of namespaces and the sockets of mounts."""
    run("mount", "-n", "-t", "tmpfs", "-o", "mode=755", "run", "/run")
    ip("link set lo up")
    ip("link add switch up address 02:00:00:00:00:01 type bridge")
    ip(f"address add {SUBNET}.254/24 dev switch")


class Machine:
    def __init__(self, number: int) -> None:
        self.number = number
        self.name = f"host{number}"
        self.address = f"{SUBNET}.{number}"
        self.enter = ("nsenter", f"--net=/run/netns/{self.name}")
        self.processes: list[Process] = []
        ip(f"netns add {self.name}")
        ip(f"link add {self.name} up master switch type veth peer name eth0 netns {self.name}")
        ip(f"-n {self.name} address add {self.address}/24 dev eth0")
        for link in ("lo", "eth0"):
            ip(f"-n {self.name} link set {link} up")

    def cut(self) -> None:
        """Drops all packets silently: the link of the machine stays up."""
        ip(f"link set {self.name} nomaster")

    def connect(self) -> None:
        ip(f"link set {self.name} master switch")

    def start(self) -> None:
        for process in self.processes:
            process.start()

    def stop(self, how: signal.Signals) -> None:
        for process in self.processes:
            process.stop(how)


class Process:
    """A server, mount or load. No supervisor restarts it, so the test notices every crash."""

    def __init__(self, log: Path, *command: str | Path) -> None:
        self.name = log.stem
        self.log = log
        self.command = command
        self._child: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with self.log.open("ab") as log:
            self._child = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def pid(self) -> int | None:
        """None while the test has stopped the process."""
        child = self._child
        if child and child.poll() is not None and child is self._child:
            raise Failure(f"{self.name} has ended with {child.returncode}: see {self.log}")
        return child.pid if child else None

    def stop(self, how: signal.Signals) -> None:
        if self.pid():
            self.discard(how)

    def discard(self, how: signal.Signals) -> None:
        """Like `stop`, but the process may have ended by itself."""
        if child := self._child:
            self._child = None
            child.send_signal(how)
            child.wait(PATIENCE)
