"""PostgreSQL under pgbench, on the mount that never restarts. `databases.postgres` runs and checks it."""

import time
from collections.abc import Iterator
from pathlib import Path

from databases.postgres import Postgres
from pykit.bridged import BridgedCluster, MachineMount
from pykit.processes import run
from pykit.waiting import PATIENCE, Failure

from .timeline import DAY, Timeline

DIRECTORY = "database"
PLACE = Path("/run/database")
"""The server runs as nobody, who may not be able to enter the directory of the results."""
SETTINGS = (
    # With few buffers, PostgreSQL reads and writes its tables all the time.
    "--shared_buffers=2MB",
    f"--checkpoint_timeout={6 * DAY}s",
    # The WAL must reach its full size early, or it would look like a leak.
    "--min_wal_size=32MB",
    "--max_wal_size=48MB",
)


class Database:
    def __init__(self, cluster: BridgedCluster, timeline: Timeline) -> None:
        self.cluster, self.timeline = cluster, timeline
        self.postgres = Postgres(cluster.logs, PLACE, 1, *SETTINGS)
        self._commit_count = 0
        self._last_commit = 0.0

    def start(self) -> None:
        mount = self.cluster.mounts[0]
        (mount.path / DIRECTORY).mkdir()
        PLACE.mkdir()
        self._bind(mount)
        self.postgres.create()

    def begin_load(self) -> None:
        self.postgres.write()
        self._last_commit = time.monotonic()

    def step(self) -> None:
        self.postgres.expect_running()
        commit_count = len(self.postgres.acknowledged())
        if commit_count > self._commit_count:
            self._commit_count, self._last_commit = commit_count, time.monotonic()
        elif time.monotonic() - self._last_commit > PATIENCE:
            raise Failure(f"the database has committed nothing for {PATIENCE} s")

    def gauges(self) -> Iterator[tuple[str, float]]:
        yield "load/commits so far", self._commit_count

    def verify(self) -> None:
        """Ends the server without a checkpoint, and recovers the database on the other mount."""
        self.postgres.expect_running()
        self._kill()
        self._bind(self.cluster.mounts[1])
        self.postgres.recover()
        self._kill()
        if not (commit_count := len(self.postgres.acknowledged())):
            raise Failure("the database has committed nothing")
        self.timeline.count("database commits found after a recovery", commit_count)

    def _bind(self, mount: MachineMount) -> None:
        run("mount", "-n", "--bind", mount.path / DIRECTORY, PLACE)

    def _kill(self) -> None:
        self.postgres.kill()
        run("umount", "-n", "--internal-only", PLACE)
