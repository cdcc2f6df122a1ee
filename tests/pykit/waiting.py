"""Waits for conditions. A deadline is missed only if something is broken, even on a busy machine."""

import time
from collections.abc import Callable, Iterator
from typing import TypeVar

T = TypeVar("T")

PATIENCE = 300
"""Seconds for a command or a recovery, which faults may interrupt several times."""
STEP_PATIENCE = 120
"""Seconds for a single step."""


class Failure(AssertionError):
    """The cluster has not done what it promises."""


def _tries(patience: float, pause_min: float) -> Iterator[None]:
    """Pauses grow with the wait, so that a short wait ends promptly and a long one costs little."""
    began = time.monotonic()
    yield
    while (waited := time.monotonic() - began) < patience:
        time.sleep(min(pause_min + waited / 10, 2))
        yield


def until(what: str, probe: Callable[[], T | None], patience: float = STEP_PATIENCE) -> T:
    """Returns the first true value of `probe`. Any exception ends the wait."""
    for _ in _tries(patience, pause_min=0.01):
        if found := probe():
            return found
    raise Failure(f"waited {patience} s in vain for {what}")


def eventually(attempt: Callable[[], T], patience: float = PATIENCE) -> T:
    """Repeats `attempt` until it raises no `Failure`, or raises its last one."""
    for _ in _tries(patience, pause_min=0.3):
        try:
            return attempt()
        except Failure as failure:
            last = failure
    raise last
