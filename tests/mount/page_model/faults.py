"""The cluster and its mounts, and the faults that they suffer one after the other."""

import contextlib
import json
import os
import random
import signal
import threading
import time
from collections import Counter
from pathlib import Path

from pykit import processes
from pykit.cluster import Mount
from pykit.loopback import LoopbackCluster
from pykit.waiting import eventually

from .board import MOUNT_COUNT, Board, Fault

STOP_MAX = 3.0
"""Seconds: ten leases, and far less than the session."""
TIMERS_MS = {
    "heartbeat_ms": 50,
    "election_ms_min": 200,
    "election_ms_max": 400,
    "suspect_ms": 1500,
    "down_ms": 10_000,
}
OPTIONS = f"{Mount.OWN_CLIENT},session_ttl=60,timeout=300"


def options_of(seed: int, more: str) -> list[str]:
    """In odd seeds, the last mount sends opens with O_RDWR through the page cache, as old kernels do."""
    dice = random.Random(f"{seed} options")
    lists = []
    for mount in range(MOUNT_COUNT):
        words = [dice.choice(("writeback", "writeback", "nowriteback"))]
        words.append(dice.choice(("transport=auto", "transport=dev")))
        if seed % 2 and mount == MOUNT_COUNT - 1:
            words.append("nodirect_io")
        lists.append(",".join(filter(None, [*words, more])))
    return lists


class Site:
    def __init__(self, cluster: LoopbackCluster, options: list[str], slowness: int) -> None:
        self.cluster = cluster
        self.slowness = slowness
        timers = [f'timers.{name} = "{ms * slowness}ms"' for name, ms in TIMERS_MS.items()]
        settings = ["replicas = 1", "durable_min = 1", 'timers.session_ttl_ms = "1min"', *timers]
        for number in range(1, len(cluster.addresses) + 1):
            cluster.start_meta(number, *settings)
        eventually(self._start_data_server)
        print("the servers run")
        self.mounts = [cluster.start_mount(f"{OPTIONS},{own}") for own in options]
        self.daemons = [self._daemon(mount) for mount in self.mounts]
        cluster.cleanup.callback(self._abort)

    def _start_data_server(self) -> None:
        """It gives up if the watchdog of its disk starts late, as in an emulated machine on a busy host."""
        if failed := self.cluster.datas.get(1):
            failed.discard(signal.SIGKILL)
        self.cluster.start_data(1)
        self.cluster.wait_for_data_servers()

    def _daemon(self, mount: Mount) -> int:
        return int(json.loads(self.cluster.insist("stats --json", mount.path))["pid"])

    def _abort(self) -> None:
        """Ends each call that waits for a mount, and the daemons, of which a successor is not our child."""
        for mount, daemon in zip(self.mounts, self.daemons, strict=True):
            with contextlib.suppress(ProcessLookupError):
                os.kill(daemon, signal.SIGKILL)
            processes.attempt(
                "umount", "--internal-only", "--no-canonicalize", "--force", "--lazy", mount.path
            )
            mount.process.discard(signal.SIGKILL)

    def stop_daemon(self, mount: int, dice: random.Random) -> None:
        _pause(self.daemons[mount], dice.choice((dice.uniform(0.02, 0.5), dice.uniform(0.5, STOP_MAX))))

    def fail_over(self, dice: random.Random) -> None:
        leader = self.cluster.metas[self.cluster.leader()]
        if dice.random() < 0.5 and (pid := leader.pid()):
            _pause(pid, dice.uniform(1, 2) * self.slowness)
        else:
            leader.stop(signal.SIGKILL)
            leader.start()
        self.cluster.leader()

    def replace(self, mount: int) -> None:
        self.cluster.run("mount --replace", self.mounts[mount].path)
        self.daemons[mount] = self._daemon(self.mounts[mount])

    def await_mounts(self) -> None:
        """Returns when each mount has had an answer from the leader."""
        for mount in self.mounts:
            path = mount.path / f"probe-{mount.name}"
            processes.run("dd", "if=/dev/zero", f"of={path}", "bs=1", "count=1", "conv=fsync")


class Faults(threading.Thread):
    def __init__(self, site: Site, board: Board, seed: int, kinds: list[Fault], calm: float) -> None:
        super().__init__(name="faults", daemon=True)
        self._site = site
        self._board = board
        self._dice = random.Random(f"{seed} faults")
        self._kinds = kinds
        self._calm = calm
        self.ending = threading.Event()
        self.counts: Counter[str] = Counter()
        self.failure: Exception | None = None

    def run(self) -> None:
        """Each kind comes once in a round, so that a short run has them all."""
        try:
            while self._kinds:
                for fault in self._dice.sample(self._kinds, len(self._kinds)):
                    if self.ending.wait(self._calm * self._dice.uniform(0.5, 1.5)):
                        return
                    self._cause(fault)
        except Exception as failure:
            self.failure = failure

    def _cause(self, fault: Fault) -> None:
        mount = self._dice.randrange(MOUNT_COUNT)
        self._board.begin_fault(fault, mount)
        if fault == Fault.STOP:
            self._site.stop_daemon(mount, self._dice)
        elif fault == Fault.FAILOVER:
            self._site.fail_over(self._dice)
        else:
            self._site.replace(mount)
        self._site.await_mounts()
        # A mount that is back has yet to drop its stale pages.
        time.sleep(0.3 * self._site.slowness)
        self._board.end_fault()
        self.counts[fault.name.lower()] += 1


def _pause(pid: int, seconds: float) -> None:
    os.kill(pid, signal.SIGSTOP)
    time.sleep(seconds)
    os.kill(pid, signal.SIGCONT)


def kernel_stacks(pid: int) -> str:
    """Where the threads of a process wait in the kernel. Threads that wait alike share a line."""
    stacks: Counter[str] = Counter()
    for task in Path(f"/proc/{pid}/task").glob("*"):
        with contextlib.suppress(OSError):
            name, rest = (task / "stat").read_text().split("(", 1)[1].rsplit(") ", 1)
            frames = [line.split()[1].split("+")[0] for line in (task / "stack").read_text().splitlines()]
            stacks[f"{name} ({rest[0]}): {' < '.join(frames[:12])}"] += 1
    return "".join(f"    {count} x {stack}\n" for stack, count in stacks.items())
