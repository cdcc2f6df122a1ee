"""The changes below a directory, as an iterator."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta

from ._native import Feed


@dataclass(frozen=True)
class Change:
    """One event, as ``pohmelfs watch`` prints it. ``source`` is the path before a rename or an exchange."""

    event: str
    path: str
    source: str | None
    kind: str
    moved: bool
    cursor: str


class Watch:
    """An iterator of changes. A watch since ``cursor`` begins with the change that would come next."""

    def __init__(self, feed: Feed, timeout: float | None) -> None:
        self._feed = feed
        self._timeout = timeout
        self.cursor = feed.start()

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Change:
        while (fields := self._feed.take(timedelta(seconds=self._timeout or 3600))) is None:
            if self._timeout is not None:
                raise TimeoutError(f"no change has arrived for {self._timeout} seconds")
        change = Change(**fields)
        self.cursor = change.cursor
        return change
