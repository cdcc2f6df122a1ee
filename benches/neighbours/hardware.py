"""Three servers with one disk each, and two clients. Links and disks are slow only while a load runs."""

import contextlib
import os
import signal
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from pykit.bridged import Machine
from pykit.disks import MIB
from pykit.namespaces import Switch
from pykit.processes import Process, attempt, run
from pykit.waiting import until

SEEK_MS = 4
LINK_QUEUE_MS = 10


@dataclass(frozen=True)
class Speed:
    link_mbit: float
    disk_mib: float

    @property
    def link_mib(self) -> float:
        return self.link_mbit * 1e6 / 8 / MIB


class Network:
    def __init__(self) -> None:
        switch = Switch("10.79.0")
        self.servers = [Machine(switch, number) for number in (1, 2, 3)]
        self.clients = [Machine(switch, number) for number in (11, 12)]

    def shape(self, discipline: str) -> None:
        """Sets the queueing discipline of every link, in both directions."""
        for machine in self.servers + self.clients:
            run(*f"tc qdisc replace dev {machine.name} root {discipline}".split())
            run(*f"tc -n {machine.name} qdisc replace dev eth0 root {discipline}".split())


def is_mounted(path: Path) -> bool:
    """Unlike `Path.is_mount`, this does not ask the filesystem."""
    return bool(attempt("findmnt", "--nocanonicalize", "--mountpoint", path).stdout)


class Hardware:
    """New disks below `root`. `cleanup` removes them."""

    def __init__(self, root: Path, network: Network, speed: Speed, cleanup: contextlib.ExitStack) -> None:
        self.root = root
        self.network = network
        self.speed = speed
        self.cleanup = cleanup
        self.logs = root / "logs"
        self.logs.mkdir(parents=True)
        self._brake = root / "brake"
        self.disks = [self._new_disk(root / f"disk{server.number}") for server in network.servers]

    def start(self, process: Process) -> None:
        process.start()
        self.cleanup.callback(process.discard, signal.SIGKILL)

    def _new_disk(self, path: Path) -> Path:
        image = path.with_suffix(".image")
        device = path.with_suffix(".device")
        path.mkdir()
        device.touch()
        run("mkfs.ext4", "-q", "-E", "lazy_itable_init,lazy_journal_init", image, "64G")
        self.cleanup.callback(image.unlink)
        self.cleanup.callback(attempt, "umount", "-n", "-i", "-c", "--lazy", device)
        model = (image, device, self._brake, str(self.speed.disk_mib * MIB), str(SEEK_MS / 1000))
        log = self.logs / f"{path.name}.log"
        server = Process(log, sys.executable, "-m", "neighbours.disk_server", *model)
        self.start(server)
        until(path.name, lambda: server.pid() and is_mounted(device))
        run("mount", "-n", "-t", "ext4", "-o", "loop,noatime,noinit_itable", device, path)
        self.cleanup.callback(run, "umount", "-n", "--lazy", path)
        return path

    def empty_caches(self) -> None:
        """Takes the files of the disks out of the page cache, and leaves the rest of this machine alone."""
        run("sync", "--file-system", *self.disks)
        for disk in self.disks:
            for parent, _, names in os.walk(disk):
                for name in names:
                    _evict(Path(parent, name))

    @contextlib.contextmanager
    def slow(self) -> Iterator[None]:
        self.network.shape(f"tbf rate {self.speed.link_mbit}mbit burst 72k latency {LINK_QUEUE_MS}ms")
        self._brake.touch()
        try:
            yield
        finally:
            self._brake.unlink()
            self.network.shape("pfifo limit 10000")


def _evict(path: Path) -> None:
    # A server may have deleted the file since the listing.
    with contextlib.suppress(FileNotFoundError):
        if path.is_file():
            with path.open("rb", buffering=0) as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
