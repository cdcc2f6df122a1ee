"""Times the small calls of benches/neighbours on the mount that never restarts.

The other mount makes new files for each round, so the reads are cold. As a program, this module makes the
calls of one round: in the test's own process, their times would include the waits for Python's lock.
"""

import json
import pickle
import shutil
import statistics
import sys
from collections import deque
from collections.abc import Iterator
from pathlib import Path

from neighbours.calls import SmallCalls

from pykit.bridged import BridgedCluster
from pykit.processes import run

from .timeline import Timeline

SAMPLES = 5
"""Of each call in a round, which then takes a day."""


class Caller:
    def __init__(self, cluster: BridgedCluster, timeline: Timeline) -> None:
        self.cluster, self.timeline = cluster, timeline
        self._rounds: deque[dict[str, list[float]]] = deque()

    def step(self) -> None:
        veteran, other = self.cluster.mounts
        with other.in_use:
            calls = SmallCalls(other.path, SAMPLES)
        calls.home = veteran.path / calls.home.name
        plan = self.cluster.state / "small-calls.pickle"
        plan.write_bytes(pickle.dumps(calls))
        millis = json.loads(run(sys.executable, "-m", __name__, plan))
        self._rounds.append(millis)
        self.timeline.count("small calls", sum(map(len, millis.values())))
        shutil.rmtree(calls.home)

    def gauges(self) -> Iterator[tuple[str, float]]:
        """The median of each call in one round that has not been sampled yet."""
        if self._rounds:
            for name, millis in self._rounds.popleft().items():
                yield f"call/{name}", statistics.median(millis)


def main(plan: Path) -> None:
    calls: SmallCalls = pickle.loads(plan.read_bytes())
    calls.sample(lambda: not calls.is_complete())
    print(json.dumps(calls.samples()))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
