"""Measures what two sites cost on their link. A missed goal is marked, and fails nothing."""

import itertools
import os
import random
import statistics
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from pykit.cluster import Mount
from pykit.disks import MIB
from pykit.waiting import Failure, until

from .cluster import SitesCluster
from .network import FAR_LINKS, MTU, RATE_MBIT, SITE_LINK, SITES, Link
from .writer import PAGE

LARGE, SMALL, SMALL_COUNT = 32 * MIB, 32 << 10, 60
WARM_UP, SAMPLES = 10, 15
"""Counts of fsyncs. The first ones of a file take another path than the later ones."""
LONG_TRIP_MS = 22
STRAGGLERS, DESTAGING = 1, 10
"""Seconds after a load in which its last replicas cross the link, and its journaled bytes move to blocks."""


def write_files(paths: Iterable[Path], size: int) -> list[float]:
    """Returns the seconds that each file has taken from its write to the end of its fsync."""
    seconds = []
    for path in paths:
        with path.open("xb") as file:
            seconds.append(timed_write(file.fileno(), size, 0))
    return seconds


def overwrite(path: Path, count: int) -> list[float]:
    with path.open("r+b") as file:
        pages = random.sample(range(LARGE // PAGE), count)
        return [timed_write(file.fileno(), PAGE, page * PAGE) for page in pages]


def timed_write(file: int, size: int, offset: int) -> float:
    data, began = os.urandom(size), time.monotonic()
    if os.pwrite(file, data, offset) != size:
        raise Failure("a write was short")
    os.fsync(file)
    return time.monotonic() - began


def read_files(paths: Iterable[Path], size: int) -> None:
    for path in paths:
        if len(path.read_bytes()) != size:
            raise Failure(f"{path} does not have {size} bytes")


def row(what: str, values: Iterable[float], goal: float | None = None) -> None:
    figures = list(values)
    cells = [f"{figure:.3f}" for figure in figures] + [""] * (len(SITES) - len(figures))
    verdict = "" if goal is None else f"{goal}{', missed' if max(figures) > goal else ''}"
    print(f"| {what} | {' | '.join(cells)} | {verdict} |")


class Figures:
    def __init__(self, cluster: SitesCluster, mounts: dict[str, Mount]) -> None:
        self.cluster, self.mounts = cluster, mounts
        self.idle_rate = 0.0
        self.rounds = itertools.count()

    def run(self) -> None:
        for site, mount in self.mounts.items():
            (mount.path / site).mkdir()
            write_files(self.paths(site, "first", WARM_UP), SMALL)
        time.sleep(DESTAGING)
        self.idle_rate = self.crossing(lambda: None, 5) / 5
        print(
            f"The link has {RATE_MBIT} Mbit/s, {SITE_LINK.round_trip_ms} ms a round trip, and MTU {MTU}.\n"
            f"Link bytes are IP packets in both directions, less {self.idle_rate:.0f} B/s when idle.\n\n"
            "| what | from site a, which leads | from site b | goal |\n|---|---|---|---|"
        )
        self.files("large", 1, LARGE)
        self.files("small", SMALL_COUNT, SMALL)
        self.outage()
        # Overwrites come late, because their compaction would count as the traffic of the next load.
        self.overwrites()
        self.latencies()

    def paths(self, writer: str, name: str, count: int, reader: str | None = None) -> list[Path]:
        return [self.mounts[reader or writer].path / writer / f"{name}-{number}" for number in range(count)]

    def crossing(self, work: Callable[[], object], linger: float = STRAGGLERS) -> float:
        """The bytes that `work` puts on the link."""
        before, began = SITE_LINK.carried(), time.monotonic()
        work()
        time.sleep(linger)
        return SITE_LINK.carried() - before - self.idle_rate * (time.monotonic() - began)

    def files(self, name: str, count: int, size: int) -> None:
        """Each site reads the files of the other, which its mount cannot have cached."""
        writes = [partial(write_files, self.paths(site, name, count), size) for site in SITES]
        reads = [
            partial(read_files, self.paths(writer, name, count, reader), size)
            for reader, writer in itertools.permutations(SITES)
        ]
        for verb, loads, goal in (("written", writes, 1.1), ("read", reads, 0.01)):
            ratios = (self.crossing(load) / (count * size) for load in loads)
            row(f"link bytes for a byte {verb}, files of {size >> 10} KiB", ratios, goal)

    def outage(self) -> None:
        def come_back() -> None:
            self.cluster.start("b")
            self.cluster.wait_in_step()

        self.cluster.kill("b")
        until("site a to go on alone", lambda: self.cluster.sites()["state"] == "only")
        write_files(self.paths("a", "outage", 1), LARGE)
        began = time.monotonic()
        row(
            "link bytes after an outage, for a byte written during it",
            [self.crossing(come_back) / LARGE],
            1.2,
        )
        row("seconds from the return until the sites are in step", [time.monotonic() - began - STRAGGLERS])
        self.cluster.wait_for_health()
        # A mount avoids for a while the servers that have failed it.
        for mount in self.mounts.values():
            mount.restart()

    def overwrites(self) -> None:
        count = 200
        loads = [partial(overwrite, self.paths(site, "large", 1)[0], count) for site in SITES]
        ratios = (self.crossing(load, DESTAGING) / (count * PAGE) for load in loads)
        row("link bytes for a byte written, synced overwrites of 4 KiB", ratios, 1.1)

    def overwrite_times(self, site: str) -> list[float]:
        return overwrite(self.paths(site, "large", 1)[0], WARM_UP + SAMPLES)

    def file_times(self, site: str) -> list[float]:
        return write_files(self.paths(site, f"timed-{next(self.rounds)}", WARM_UP + SAMPLES), SMALL)

    def latencies(self) -> None:
        """The slope between two delays counts round trips, whatever the disks and processors take."""
        usual_ms = SITE_LINK.round_trip_ms
        for what, load, goal in (
            ("the fsync of a small overwrite", self.overwrite_times, 1.5),
            ("the fsync of a new file", self.file_times, 3),
        ):
            usual = median_ms(load, [SITE_LINK], usual_ms)
            near = median_ms(load, FAR_LINKS, usual_ms)
            slow = median_ms(load, [SITE_LINK], LONG_TRIP_MS)
            slopes = ((slow[site] - usual[site]) / (LONG_TRIP_MS - usual_ms) for site in SITES)
            row(f"round trips for {what}", slopes, goal)
            row(f"ms for {what}, tie-breaker {FAR_LINKS[0].round_trip_ms} ms away", usual.values())
            row(f"ms for {what}, tie-breaker {usual_ms} ms away", near.values())


def median_ms(
    load: Callable[[str], list[float]], links: list[Link], round_trip_ms: float
) -> dict[str, float]:
    """The time of a call in each site, while `links` have the given delay."""
    for link in links:
        link.delay(round_trip_ms)
    medians = {site: 1000 * statistics.median(load(site)[WARM_UP:]) for site in SITES}
    for link in links:
        link.heal()
    return medians
