"""The limits that the databases meet. Each holds within its `with` block."""

import os
import shutil
import signal
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from pathlib import Path

from pykit.disks import MIB
from pykit.loopback import LoopbackCluster
from pykit.processes import Process

from . import hog

SERVERS = (1, 2, 3)
DISK_BYTES = 512 * MIB
FREE_WHEN_FULL = 24 * MIB
"""Less than the reserve of a server of either role."""
MOUNT_TIMEOUT = 10
OUTAGE_SECONDS = 5 * MOUNT_TIMEOUT
"""Each half is longer than the mount's timeout, and than the life of a session."""


class Effect(Enum):
    NONE = auto()
    REFUSES_WRITES = auto()
    STOPS_ALL = auto()


@dataclass(frozen=True)
class Limit:
    hold: Callable[[LoopbackCluster, Path], AbstractContextManager[None]]
    effect: Effect


def disks(cluster: LoopbackCluster, role: str) -> list[Path]:
    return [cluster.state / f"{role}-{number}" for number in SERVERS]


@contextmanager
def full_quota(cluster: LoopbackCluster, volume: Path) -> Iterator[None]:
    cluster.run(f"quota set /{volume.name} --bytes {DISK_BYTES}")
    used = shutil.disk_usage(volume).used
    cluster.run(f"quota set /{volume.name} --bytes {used + 2 * MIB}")
    neighbour = Process(cluster.log("hog"), sys.executable, hog.__file__, volume / "log")
    neighbour.start()
    yield
    neighbour.stop(signal.SIGKILL)
    cluster.run(f"quota set /{volume.name} --bytes {DISK_BYTES}")


@contextmanager
def full_disks(role: str, cluster: LoopbackCluster, _volume: Path) -> Iterator[None]:
    with ExitStack() as ballasts:
        for disk in disks(cluster, role):
            ballast = ballasts.enter_context(tempfile.TemporaryFile(dir=disk))
            os.posix_fallocate(ballast.fileno(), 0, shutil.disk_usage(disk).free - FREE_WHEN_FULL)
        yield


@contextmanager
def dead_server(cluster: LoopbackCluster, _volume: Path) -> Iterator[None]:
    leader = cluster.leader()
    machine = (cluster.metas[leader], cluster.datas[leader])
    for server in machine:
        server.stop(signal.SIGKILL)
    yield
    for server in machine:
        server.start()


@contextmanager
def outage(cluster: LoopbackCluster, _volume: Path) -> Iterator[None]:
    def signal_servers(number: signal.Signals) -> None:
        for server in (*cluster.metas.values(), *cluster.datas.values()):
            if pid := server.pid():
                os.kill(pid, number)

    signal_servers(signal.SIGSTOP)
    # A killed database may wait for the servers while it closes its files.
    end = threading.Timer(OUTAGE_SECONDS, signal_servers, [signal.SIGCONT])
    end.start()
    try:
        yield
    finally:
        end.join()


LIMITS = {
    "quota": Limit(full_quota, Effect.REFUSES_WRITES),
    "data-disks": Limit(partial(full_disks, "data"), Effect.REFUSES_WRITES),
    "metadata-disks": Limit(partial(full_disks, "meta"), Effect.REFUSES_WRITES),
    "dead-server": Limit(dead_server, Effect.NONE),
    "outage": Limit(outage, Effect.STOPS_ALL),
}
