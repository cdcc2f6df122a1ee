"""Databases keep running through faults, recover after their mount has died, and lose no transaction.

Both mounts write one SQLite database. The other loads run on the active mount, and fail over to the
standby mount, which has cached nothing of what they wrote last.
"""

import os
import random
import signal
import time
from collections.abc import Callable, Sequence

from pykit.bridged import BridgedCluster, Machine
from pykit.processes import Process
from pykit.waiting import PATIENCE, Failure, eventually, until

from .image import Image
from .load import Load
from .postgres import Postgres
from .sqlite import Sqlite

SHORT_CUT, LONG_CUT = 3, 15
"""In seconds. A session lasts 10."""
PROGRESS = 10
"""A load works if it commits this many more transactions, which is more than it has in flight."""


class Trial:
    def __init__(self, cluster: BridgedCluster) -> None:
        self.cluster = cluster
        self.active, self.standby = cluster.mounts
        logs, path = cluster.logs, self.active.path
        self.sharers = {
            mount: Sqlite(f"sqlite-{number}", logs, mount.path, "delete")
            for number, mount in enumerate(cluster.mounts, 1)
        }
        self.movers: list[Load] = [
            Image("image", logs, path),
            Sqlite("sqlite-wal", logs, path, "wal"),
            # With few buffers, PostgreSQL reads and writes its tables all the time.
            Postgres(logs, path, 1, "--shared_buffers=2MB", "--checkpoint_timeout=30s"),
        ]
        self.loads = [*self.movers, *self.sharers.values()]
        self.began = time.monotonic()

    def run(self, only: str) -> None:
        for load in self.loads:
            load.create()
        for load in self.loads:
            load.write()
        self.expect_progress(self.loads)
        for name, fault in FAULTS.items():
            if only in name:
                self.say(name)
                fault(self)
                eventually(self.cluster.expect_health)
                self.expect_progress(self.loads)
        self.say("the last check")
        for load in self.loads:
            load.kill()
        for load in self.loads:
            load.mount = self.standby.path if load.mount == self.active.path else self.active.path
            load.recover()
            load.kill()
            self.say(
                f"{load.name} is intact, and has all {len(load.acknowledged())} acknowledged transactions"
            )

    def say(self, text: str) -> None:
        print(f"{time.strftime('%T', time.gmtime())} {time.monotonic() - self.began:4.0f} s: {text}")

    def expect_progress(self, loads: Sequence[Load]) -> None:
        goals = {load: len(load.acknowledged()) + PROGRESS for load in loads}

        def have_progressed() -> bool:
            # The next fault must not always come at the same point of a transaction.
            time.sleep(random.uniform(0.1, 0.4))
            for process in self.cluster.processes():
                process.pid()
            for load in loads:
                load.expect_running()
            return all(len(load.acknowledged()) >= goals[load] for load in loads)

        until(f"progress of {', '.join(load.name for load in loads)}", have_progressed, PATIENCE)

    def leading_host(self) -> Machine:
        return self.cluster.hosts[self.cluster.leader() - 1]

    def leader(self) -> Process:
        meta, _ = self.leading_host().processes
        return meta

    def data_server(self) -> Process:
        _, data = random.choice(self.cluster.hosts).processes
        return data

    def kill_server(self, server: Process) -> None:
        server.stop(signal.SIGKILL)
        self.expect_progress(self.loads)
        server.start()

    def cut_server(self, host: Machine) -> None:
        host.cut()
        self.expect_progress(self.loads)
        host.connect()

    def cut_mount_briefly(self) -> None:
        self.active.machine.cut()
        time.sleep(SHORT_CUT)
        self.active.machine.connect()

    def cut_mount_for_long(self) -> None:
        """The standby mount takes the lock of the shared database, so a holder that is cut off is fenced."""
        sharer = self.sharers[self.active]
        log_start = sharer.log.stat().st_size
        self.active.machine.cut()
        time.sleep(LONG_CUT)
        self.expect_progress([self.sharers[self.standby]])
        self.active.machine.connect()
        try:
            self.expect_progress([sharer])
        except Failure:
            said = sharer.log.read_bytes()[log_start:]
            # SQLite has these two texts for EIO.
            if not said.endswith((b"disk I/O error\n", b"database disk image is malformed\n")):
                raise
            self.say(f"{sharer.name} was fenced, and opens its database again")
            sharer.kill()
            sharer.recover()
            sharer.write()

    def replace_mounts(self) -> None:
        for mount in self.cluster.mounts:
            self.cluster.run("mount --replace", mount.path, place=mount.machine.enter)

    def kill_mount(self, *servers: Process) -> None:
        """The servers die at the same moment, and stay away until all loads work again."""
        dead = self.active
        victims = [*dead.machine.processes, *servers]
        for pid in filter(None, [victim.pid() for victim in victims]):
            os.kill(pid, signal.SIGKILL)
        for victim in victims:
            victim.discard(signal.SIGKILL)
        orphans = [*self.movers, self.sharers[dead]]
        for load in orphans:
            load.kill()
        dead.crash()
        dead.start()
        self.active, self.standby = self.standby, dead
        for load in self.movers:
            load.mount = self.active.path
        for load in orphans:
            load.recover()
        for load in orphans:
            load.write()
        self.expect_progress(self.loads)
        for server in servers:
            server.start()


FAULTS: dict[str, Callable[[Trial], None]] = {
    "kill-leader": lambda trial: trial.kill_server(trial.leader()),
    "kill-data-server": lambda trial: trial.kill_server(trial.data_server()),
    "kill-mount-alone": Trial.kill_mount,
    "cut-mount-briefly": Trial.cut_mount_briefly,
    "cut-leading-host": lambda trial: trial.cut_server(trial.leading_host()),
    "kill-mount-and-leader": lambda trial: trial.kill_mount(trial.leader()),
    "kill-mount-and-data-server": lambda trial: trial.kill_mount(trial.data_server()),
    # No mount can be killed after this, because the new daemons are no children of the test.
    "replace-mounts": Trial.replace_mounts,
    "cut-mount-for-long": Trial.cut_mount_for_long,
}
