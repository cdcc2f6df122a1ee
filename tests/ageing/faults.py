"""The faults of a year, one at a time. After each, the cluster must become healthy by itself."""

import contextlib
import fcntl
import random
import shutil
import signal
import time
from collections.abc import Callable

from pykit.bridged import BridgedCluster, Machine
from pykit.waiting import eventually

from .mirrors import Mirrors
from .timeline import DAY, Timeline


class Faults:
    def __init__(self, cluster: BridgedCluster, mirrors: Mirrors, timeline: Timeline, seed: int) -> None:
        self.cluster, self.mirrors, self.timeline = cluster, mirrors, timeline
        self.random = random.Random(seed)
        self.deck: list[Callable[[], None]] = []

    def step(self) -> None:
        """Every kind of fault comes once before any comes again, so all parts of a run are alike."""
        if not self.deck:
            self.deck = [
                self.reboot,
                self.crash_leader,
                self.lose_machine,
                self.cut_server,
                self.cut_client,
                self.crash_client,
                self.replace_data_disk,
                self.replace_metadata_disk,
                self.mirrors.crash_far_side,
            ]
            self.random.shuffle(self.deck)
        fault = self.deck.pop()
        self.timeline.say(fault.__name__.replace("_", " "))
        self.timeline.fault_days.append(self.timeline.day())
        fault()
        eventually(self.cluster.expect_health)
        # The server that never restarts leads most of the time, so that a leak in a leader adds up.
        self.cluster.insist("cluster transfer-leader 1")
        self.timeline.count(fault.__name__)

    def reboot(self) -> None:
        self._restart(self.random.choice(self.cluster.hosts[1:]), signal.SIGTERM, 2)

    def crash_leader(self) -> None:
        host = self.random.choice(self.cluster.hosts[1:3])
        self.cluster.insist(f"cluster transfer-leader {host.number}")
        self._restart(host, signal.SIGKILL, 5)

    def lose_machine(self) -> None:
        """The machine returns after the repair has begun."""
        self._restart(self.random.choice(self.cluster.hosts[1:]), signal.SIGKILL, 3 * DAY)

    def cut_server(self) -> None:
        self._cut(self.random.choice(self.cluster.hosts), DAY)

    def cut_client(self) -> None:
        """The cut outlasts the session."""
        self._cut(self.random.choice(self.cluster.mounts).machine, 1.5 * DAY)

    def crash_client(self) -> None:
        """The mount dies with a lock and unsynced bytes, and cannot close its connections."""
        mount = self.cluster.mounts[1]
        path = mount.path / "scratch/unsynced"
        with mount.in_use:
            file = path.open("wb", buffering=0)
            fcntl.flock(file, fcntl.LOCK_EX)
            file.write(self.random.randbytes(100_000))
            mount.machine.cut()
            mount.crash()
            # Every call to a dead mount fails.
            with contextlib.suppress(OSError):
                file.close()
            time.sleep(2)
            mount.machine.connect()
            mount.start()
            path.unlink()

    def replace_data_disk(self) -> None:
        """An empty disk takes the place of a full one while the server runs."""
        host = self.random.choice(self.cluster.hosts)
        disk = self.random.choice(self.cluster.disks[:2]) / f"data-{host.number}"
        dead = disk.rename(self.cluster.state / "dead-disk")
        disk.mkdir()
        command = ("disk", "replace", "--shared", "--config", self.cluster.config(host), disk)
        eventually(lambda: self.cluster.run(*command, place=host.enter))
        shutil.rmtree(dead)

    def replace_metadata_disk(self) -> None:
        host = self.random.choice(self.cluster.hosts[1:3])
        host.stop(signal.SIGKILL)
        shutil.rmtree(self.cluster.state / f"meta-{host.number}")
        host.start()

    def _restart(self, host: Machine, how: signal.Signals, seconds: float) -> None:
        host.stop(how)
        self._cut(host, seconds)
        host.start()

    def _cut(self, machine: Machine, seconds: float) -> None:
        machine.cut()
        time.sleep(seconds)
        machine.connect()
