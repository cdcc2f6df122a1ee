"""The audit log of the whole filesystem, and the events that the users know it must have."""

import json
import signal
import threading
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from pykit.bridged import BridgedCluster
from pykit.waiting import PATIENCE, Failure, until

from . import files
from .timeline import Timeline

Event = tuple[str, str]
"""The kind of an event, and its path or version id."""
KNOWN_BELOW = "/site/"
KNOWN_KINDS = ("created", "renamed", "removed")
"""The users announce every such event of a file below `KNOWN_BELOW`."""


def compare(records: Iterable[Mapping[str, Any]], expected: Counter[Event]) -> None:
    """Demands no gap, and each expected event as often as it has happened."""
    found: Counter[Event] = Counter()
    for record in records:
        kind = record["event"]
        if kind == "gap":
            raise Failure(f"the audit log has a gap: {record}")
        if kind in KNOWN_KINDS and record["kind"] == "file" and record["path"].startswith(KNOWN_BELOW):
            found[kind, record["path"]] += 1
        # A PUT that was repeated after a fault may have added a version that its sender never heard of.
        elif kind == "version_added" and (kind, record["version_id"]) in expected:
            found[kind, record["version_id"]] += 1
    for what, events in (("lacks", expected - found), ("has surplus", found - expected)):
        if events:
            raise Failure(f"the audit log {what} events: {events.total()}, such as {min(events)}")


class Audit:
    def __init__(self, cluster: BridgedCluster, timeline: Timeline) -> None:
        self.cluster, self.timeline = cluster, timeline
        self.log = cluster.state / "audit.jsonl"
        self.writer = cluster.process("audit", "watch", "/", f"--audit-log={self.log}")
        self._expected: Counter[Event] = Counter()
        self._expecting = threading.Lock()

    def start(self) -> None:
        self.writer.start()
        self.cluster.services.append(self.writer)
        until("the audit", lambda: self.writer.pid() and self.log.with_suffix(".jsonl.cursor").exists())

    def expect(self, kind: str, subject: str) -> None:
        with self._expecting:
            self._expected[kind, subject] += 1

    def finish(self) -> None:
        last = self.cluster.mounts[0].path / "scratch/the-last-event"
        files.write(last, b"")
        until("the last event", lambda: self.writer.pid() and last.name.encode() in self._tail(), PATIENCE)
        self.cluster.services.remove(self.writer)
        self.writer.stop(signal.SIGTERM)
        with self.log.open() as log:
            compare(map(json.loads, log), self._expected)
        self.timeline.count("known events found in the audit log", self._expected.total())

    def _tail(self) -> bytes:
        with self.log.open("rb") as log:
            log.seek(max(0, self.log.stat().st_size - (4 << 20)))
            return log.read()
