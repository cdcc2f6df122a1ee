"""Mirrors of the home directories and the database, and the far cluster that has their targets."""

import json
import shutil
import signal
import time
from collections.abc import Iterator

from pykit.bridged import BridgedCluster
from pykit.disks import sizes_below
from pykit.loopback import LoopbackCluster
from pykit.processes import Process, Word
from pykit.waiting import eventually

from . import database, trees
from .gauges import keys_in, prefixes_of_lapsed
from .shape import SETTINGS
from .timeline import DAY, Timeline
from .verdict import FAR_RECORDS

SOURCES = ("site", database.DIRECTORY)
CLONE_COUNT = b"\x1c\x01"
"""A target clones what it receives, which slowly fills a table of 4,096 counters that stay."""
FREQUENT_FLUSHES = "limits.overlay_bytes = '1MiB'"
"""A thread of sled frees its old write buffers only in sets of 64. If the server flushed once in 40 s, as it
does by default under this load, the buffers would pile up for most of the run, and look like a leak."""


class Mirrors:
    """The far metadata server and the runner of /site never restart, and are judged like the veterans."""

    def __init__(self, cluster: BridgedCluster, timeline: Timeline) -> None:
        self.cluster, self.timeline = cluster, timeline
        (cluster.state / "far").mkdir()
        self.far = LoopbackCluster(cluster.program, cluster.state / "far", meta_count=1)
        self.runners = {source: self._runner(source) for source in SOURCES}

    def start_far_cluster(self) -> None:
        limits = [
            f"{key.removeprefix('meta.')} = {value if value.isdigit() else repr(value)}"
            for key, value in SETTINGS.items()
            if key.startswith("meta.limits.")
        ]
        self.far.start_meta(1, "replicas = 1", "durable_min = 1", FREQUENT_FLUSHES, *limits)
        self.far.start_data(1)
        self.far.wait_for_data_servers()
        self.far.metas[1].name = "far-meta"
        self.cluster.services.append(self.far.metas[1])

    def start(self) -> None:
        for source, runner in self.runners.items():
            self.cluster.insist("mirror setup", *self._ends(source))
            runner.start()
        self.cluster.services.append(self.runners["site"])

    def crash_far_side(self) -> None:
        """A fault: the far data server dies, and so does the runner of the database."""
        victims = (self.far.datas[1], self.runners[database.DIRECTORY])
        for victim in victims:
            victim.stop(signal.SIGKILL)
        time.sleep(DAY / 2)
        for victim in victims:
            victim.start()

    def gauges(self) -> Iterator[tuple[str, float]]:
        for end in json.loads(self.far.insist("mirror status --json"))["mirrors"]:
            yield f"lag{end['path']}", end["lag_secs"]
        dump = self.far.state / "metadata.dump"
        self.far.insist("dump", dump)
        keys = [key for key in keys_in(dump) if not key.startswith(CLONE_COUNT)]
        of_lapsed = prefixes_of_lapsed(keys)
        for key in keys:
            yield "lapsed/far cluster" if key.startswith(of_lapsed) else FAR_RECORDS, 1
        for path, size in sizes_below(self.far.state / "data-1"):
            if "/blocks/" in path:
                yield "blocks/far cluster", size

    def verify(self) -> None:
        """Compares the sides after a last round, ends the mirrors, and empties the far cluster."""
        self.cluster.services.remove(self.runners["site"])
        mount = self.far.start_mount("separate,nosupervisor")
        for source, runner in self.runners.items():
            runner.stop(signal.SIGTERM)
            self.timeline.count("mirror rounds", runner.log.read_text().count('"complete":true'))
            self.cluster.insist("mirror run --once", *self._ends(source))
            file_count = trees.compare(self.cluster.mounts[1].path / source, mount.path / source)
            self.timeline.count("names equal in a mirror's target", file_count)
            self.far.run(f"mirror promote /{source}")
            for side in (self.far, self.cluster):
                side.run(f"mirror end /{source}")
            shutil.rmtree(mount.path / source)
        mount.stop()

    def stop(self) -> None:
        eventually(self.far.expect_health)
        self.far.run("check")
        self.cluster.services.remove(self.far.metas[1])
        self.far.cleanup.close()
        self.far.expect_no_panic()

    def _runner(self, source: str) -> Process:
        words = ("mirror", "run", "--json", f"--interval={DAY}s", *self._ends(source))
        return self.cluster.process(f"mirror-{source}", *words)

    def _ends(self, source: str) -> tuple[Word, ...]:
        target = f"pohmelfs://{self.far.addresses[0]}/{source}"
        return (f"/{source}", "--to", target, "--to-key", self.far.key("admin"))
