"""Measures the cluster from outside: in /proc, on its disks, and in a dump of its metadata."""

import json
import os
import statistics
import struct
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import lz4.block  # type: ignore[import-untyped]

from pykit.bridged import BridgedCluster
from pykit.disks import sizes_below

from . import heap
from .load import User
from .shape import VETERANS
from .timeline import DAY, Timeline
from .verdict import FAULTS, MACHINE, PACE, Sample

# Prefixes of keys, from src/base/namespace/store/keys.rs.
REPLY, ENDED_DELEGATION, LAPSED = b"\x09", b"\x22", b"\x3d\x01"
GROUP = b"\x0c"
PARTS = {
    b"\x3c\x03": "unclosed audited files",
    b"\x3d\x07": "lock claims",
    b"\x46\x04": "waivers",
    b"\x4f\x04": "staged writes",
    b"\x58\x01": "object versions",
    b"\x58\x02": "versioned keys",
    b"\x58\x03": "versioned inodes",
}
"""These are judged apart, so that the rest of their tables cannot hide them."""


def keys_in(dump: Path) -> Iterator[bytes]:
    """The keys of all records. docs/internals/data-on-disk.md has the format."""
    with dump.open("rb") as file:
        [header_size] = struct.unpack("<12xI", file.read(16))
        file.seek(header_size + 4, os.SEEK_CUR)
        while (sizes := struct.unpack("<I4xI4x", file.read(16)))[0]:
            records = lz4.block.decompress(file.read(sizes[0]), uncompressed_size=sizes[1])
            at = 0
            while at < len(records):
                key_size, value_size = struct.unpack_from("<II", records, at)
                yield records[at + 8 : at + 8 + key_size]
                at += 8 + key_size + value_size


def prefixes_of_lapsed(keys: Sequence[bytes]) -> tuple[bytes, ...]:
    """The records that lapsed sessions keep for 24 real hours, even after an eviction."""
    sessions = [key.removeprefix(LAPSED) for key in keys if key.startswith(LAPSED)]
    return (LAPSED, ENDED_DELEGATION, *(REPLY + session for session in sessions))


Source = Callable[[], Iterator[tuple[str, float]]]
"""Gives values for a sample. Those with the same name are added up."""


class Gauges:
    def __init__(
        self,
        cluster: BridgedCluster,
        users: list[User],
        others: Sequence[Source],
        timeline: Timeline,
        out: Path,
    ) -> None:
        self.cluster, self.users, self.timeline = cluster, users, timeline
        self.sources = (self._processes, self._records, self._disks, self._latency, *others)
        self.file = out / "samples.jsonl"
        self.samples: list[Sample] = []
        self._cpu_before: dict[str, tuple[float, float]] = {}

    def step(self) -> None:
        values: defaultdict[str, float] = defaultdict(float)
        for source in self.sources:
            for name, value in source():
                values[name] += value
        values[MACHINE] = os.getloadavg()[0]
        values[FAULTS] = len(self.timeline.fault_days)
        self.samples.append({"day": self.timeline.day(), **values})
        with self.file.open("a") as file:
            print(json.dumps(self.samples[-1]), file=file)

    def _processes(self) -> Iterator[tuple[str, float]]:
        pids = {process.name: process.pid() for process in self.cluster.processes()}
        for name in (*VETERANS, *(service.name for service in self.cluster.services)):
            proc = Path(f"/proc/{pids[name]}")
            status = dict(line.split(":", 1) for line in (proc / "status").read_text().splitlines())
            yield f"memory/{name}", sum(int(status[key].split()[0]) for key in ("RssAnon", "VmSwap")) / 1024
            yield f"heap/{name}", heap.live_mib(proc)
            yield f"threads/{name}", int(status["Threads"])
            yield f"descriptors/{name}", len(os.listdir(proc / "fd"))
            ticks = (proc / "stat").read_text().rpartition(")")[2].split()[11:13]
            used, now = sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK"), self.timeline.day() * DAY
            if before := self._cpu_before.get(name):
                yield f"cpu/{name}", 100 * (used - before[0]) / (now - before[1])
            self._cpu_before[name] = used, now

    def _records(self) -> Iterator[tuple[str, float]]:
        dump = self.cluster.state / "metadata.dump"
        self.cluster.insist("dump", dump)
        keys = list(keys_in(dump))
        of_lapsed = prefixes_of_lapsed(keys)
        for key in keys:
            if key.startswith(GROUP):
                yield f"groups/class {key[1]:02x}", 1
            elif key.startswith(of_lapsed):
                yield "lapsed/sessions" if key.startswith(LAPSED) else "lapsed/their records", 1
            else:
                yield f"table/{PARTS.get(key[:2], key[:1].hex())}", 1
        yield "records/all", len(keys)

    def _disks(self) -> Iterator[tuple[str, float]]:
        for disk in self.cluster.disks:
            for path, size in sizes_below(disk):
                if "/blocks/" in path:
                    yield "blocks/fast tier" if disk.name == "nvme" else "blocks/standard tier", size
                elif "/aside/" in path:
                    yield "quarantine/quarantine", size
                else:
                    yield "disk/journals and indexes", size
                    yield "files/beside blocks", 1
        for part in ("log", "state"):
            for _, size in sizes_below(self.cluster.state / "meta-1" / part):
                yield f"disk/meta-1 {part}", size
                yield "files/meta-1", 1
        yield "backups/backups", sum(size for _, size in sizes_below(self.cluster.state / "backups"))

    def _latency(self) -> Iterator[tuple[str, float]]:
        times = [user.latencies.popleft() for user in self.users for _ in range(len(user.latencies))]
        yield PACE, len(times)
        if times:
            yield "latency/median", 1000 * statistics.median(times)
            yield "latency/maximum", 1000 * max(times)
