"""Fills the metadata servers' backlog of events early in a run, and keeps its mix of events steady.

During an audit, each server keeps the newest 64 MiB of events, even those that the log has stored. No setting
lowers that limit, so a backlog that fills slowly would look like a leak. A write is reported for each link of
its file, which makes many events from little load.
"""

import os

from pykit.bridged import BridgedCluster

from . import files

BACKLOG_LEN = 64 << 20
"""`LEN_MAX` in src/base/namespace/feed/backlog.rs."""
LINKS = 64
"""Further links get no events."""
NAME_LEN = 255
LEN_PER_WRITE = 2 * LINKS * (NAME_LEN + 250)
"""Each link gets `modified` and `written`. An event takes more than 250 bytes besides its name."""


def period(filled_secs: float) -> float:
    """The time between steps that fills the backlog within `filled_secs`."""
    return filled_secs * LEN_PER_WRITE / BACKLOG_LEN


class Chatter:
    def __init__(self, cluster: BridgedCluster) -> None:
        directory = cluster.mounts[0].path / "chatter"
        self.paths = [directory / str(number).zfill(NAME_LEN) for number in range(LINKS)]

    def start(self) -> None:
        self.paths[0].parent.mkdir()
        self.step()
        for path in self.paths[1:]:
            os.link(self.paths[0], path)

    def step(self) -> None:
        files.write(self.paths[0], os.urandom(16))
