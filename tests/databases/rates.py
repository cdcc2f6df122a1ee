"""Measures the commits to one SQLite database with a rollback journal from two mounts."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

from pykit.bridged import BridgedCluster
from pykit.waiting import Failure

from . import sqlite


def write(paths: list[Path], until: float) -> list[str]:
    """Commits through each of the paths in turn."""
    names: list[str] = []
    with ExitStack() as stack:
        databases = [stack.enter_context(closing(sqlite.connect(path))) for path in paths]
        while time.monotonic() < until:
            names += map(sqlite.commit, databases)
    return names


def run(cluster: BridgedCluster, seconds: int) -> None:
    # In a race, one writer may starve the other. In turns, the locks change mounts at every commit.
    for row, is_race in (("sqlite_two_mounts", True), ("sqlite_two_mounts_in_turns", False)):
        paths = [mount.path / row / "database" for mount in cluster.mounts]
        sqlite.create(paths[0], "delete")
        began = time.monotonic()
        with ThreadPoolExecutor() as pool:
            shares = [[path] for path in paths] if is_race else [paths]
            writers = [pool.submit(write, share, began + seconds) for share in shares]
        took = time.monotonic() - began
        names = [name for writer in writers for name in writer.result()]
        if sorted(names) != sorted(sqlite.checked_names(paths[1])):
            raise Failure(f"{paths[1]} differs from what was committed")
        print(f"{row}_per_s={len(names) / took:.1f}")
        if is_race:
            print(f"{row}_smaller_share={min(len(writer.result()) for writer in writers) / len(names):.2f}")
