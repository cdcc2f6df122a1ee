"""Takes databases through a limit, side by side, and restarts them in the middle of it."""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from pykit import processes
from pykit.cluster import Mount
from pykit.loopback import LoopbackCluster
from pykit.waiting import Failure, eventually, until

from .conditions import DISK_BYTES, LIMITS, MOUNT_TIMEOUT, OUTAGE_SECONDS, SERVERS, Effect, Limit, disks
from .database import Database, PostgresDatabase

STEP_COUNT = 10
"""The commits, reads or refusals that each step waits for."""


class Row:
    """The cells of one limit. A database that fails leaves the row, and the others go on."""

    def __init__(self, cluster: LoopbackCluster, limit: Limit, kinds: list[str]) -> None:
        self.cluster = cluster
        self.limit = limit
        self.databases = [
            (PostgresDatabase if kind == "postgres" else Database)(kind, limit.effect, cluster.state)
            for kind in kinds
        ]
        self.failures: dict[str, str] = {}

    def run(self) -> None:
        limit = self.limit
        options = f"{Mount.OWN_CLIENT},timeout={MOUNT_TIMEOUT}"
        volume = self.cluster.start_mount(options).path / "volume"
        elsewhere = self.cluster.start_mount(options).path / "volume"
        volume.mkdir()
        self._each("its creation", lambda database: database.create(volume))
        self._restart(volume)
        self._await("commits before the limit", Database.commit_count)
        self._each("the start of its reader", lambda database: database.start_reader(volume))
        self._await_reads("reads before the limit", 1)
        with limit.hold(self.cluster, volume):
            self._endure("at the limit", limit.effect, volume)
            self._await_reads("reads at the limit", STEP_COUNT)
            self._restart(volume)
            self._endure("after a restart at the limit", limit.effect, volume)
        self._await("commits after the limit", Database.commit_count)
        self._restart(elsewhere)
        self._await("commits on another mount", Database.commit_count)
        self._each("its check", lambda database: database.check())
        self._each("its end", lambda database: database.kill())

    def _each(self, step: str, action: Callable[[Database], object]) -> None:
        for database in self.databases:
            if database.kind in self.failures:
                continue
            try:
                database.supervise()
                action(database)
            except Failure as failure:
                self.failures[database.kind] = f"{step}: {failure}"
                database.kill()

    def _restart(self, volume: Path) -> None:
        def restart(database: Database) -> None:
            database.kill()
            database.start(volume)

        self._each("a restart", restart)

    def _await(
        self,
        step: str,
        count: Callable[[Database], int],
        more: Callable[[Database], int] = lambda _: STEP_COUNT,
    ) -> None:
        """An application reads all acknowledged rows before each commit."""
        goals = {database: count(database) + more(database) for database in self.databases}

        def has_arrived(database: Database) -> bool:
            database.supervise()
            return count(database) >= goals[database]

        self._each(step, lambda database: until("them", lambda: has_arrived(database)))

    def _await_reads(self, step: str, count: int) -> None:
        self._await(step, Database.read_count, lambda database: count if database.has_reader else 0)

    def _endure(self, when: str, effect: Effect, volume: Path) -> None:
        match effect:
            case Effect.NONE:
                self._await(f"commits {when}", Database.commit_count)
            case Effect.REFUSES_WRITES:
                self._await(f"refusals {when}", Database.refusal_count)
                self._each(f"reading {when}", lambda database: read_files(volume / database.kind))
            case Effect.STOPS_ALL:
                time.sleep(OUTAGE_SECONDS / 2)


def read_files(directory: Path) -> None:
    for parent, _, names in os.walk(directory):
        for name in names:
            try:
                with open(f"{parent}/{name}", "rb") as file:
                    file.read(1 << 20)
            except FileNotFoundError:
                # Journals come and go.
                continue
            except OSError as error:
                raise Failure(f"{parent}/{name}: {error}") from error


@contextmanager
def cluster_on_small_disks(program: Path, state: Path) -> Iterator[LoopbackCluster]:
    state.mkdir()
    cluster = LoopbackCluster(program, state, len(SERVERS))
    cluster.variables |= {"POHMELFS_THREADS": "1", "POHMELFS_LOG": "info"}
    with ExitStack() as cleanup:
        for disk in disks(cluster, "meta") + disks(cluster, "data"):
            disk.mkdir()
            processes.run("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES},mode=700", "disk", disk)
            cleanup.callback(processes.run, "umount", "--lazy", disk)
        cleanup.enter_context(cluster.cleanup)
        for number in SERVERS:
            cluster.start_meta(number)
            cluster.start_data(number, f'domain = "machine-{number}"')
        cluster.wait_for_data_servers()
        yield cluster
    cluster.expect_no_panic()


def run(program: Path, out: Path, limits: list[str], kinds: list[str]) -> None:
    failure_count = 0
    for limit in limits:
        with cluster_on_small_disks(program, out / limit) as cluster:
            row = Row(cluster, LIMITS[limit], kinds)
            row.run()
            for database in row.databases:
                counts = f"{database.commit_count():4} commits {database.refusal_count():4} refusals"
                print(f"{limit:15} {database.kind:15} {counts}  {row.failures.get(database.kind, 'held')}")
            failure_count += len(row.failures)
            eventually(cluster.expect_health)
            cluster.run("check")
    if failure_count:
        raise Failure(f"{failure_count} of {len(limits) * len(kinds)} cells")
