"""The small calls. They run as root on the first client, and the loads run as other users."""

import os
import random
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

KIB = 1 << 10
NAMES = ("cold `ls -l`", "cold read of 4 KiB", "commit of 4 KiB", "save of 64 KiB")
PERIOD = 0.5
"""Seconds from the start of one call to the start of the next."""
LISTED_FILES = 20
READ_STRIDE = 256 * KIB
"""Cold reads lie so far apart that none fetches the bytes of another."""
LOG_PAGES = 64


def save(path: Path, size: int) -> None:
    with path.open("wb") as file:
        file.write(os.urandom(size))
        file.flush()
        os.fsync(file.fileno())


class SmallCalls:
    """Takes `count` samples of each call. No two samples list the same directory or read the same bytes."""

    def __init__(self, mount: Path, count: int) -> None:
        self.home = mount / "small"
        self.count = count
        self.millis: dict[str, list[float]] = {name: [] for name in NAMES}
        self._places = random.sample(range(count), count)
        for number in range(count):
            listed = self.home / f"listed/{number}"
            listed.mkdir(parents=True)
            for name in range(LISTED_FILES):
                (listed / str(name)).touch()
        (self.home / "saved").mkdir()
        save(self.home / "log", LOG_PAGES * 4 * KIB)
        save(self.home / "cold", (count + 1) * READ_STRIDE)

    def is_complete(self) -> bool:
        return all(len(samples) >= self.count for samples in self.millis.values())

    def samples(self) -> dict[str, list[float]]:
        """The milliseconds of each call, without the repetitions, which may have found warm caches."""
        return {name: samples[: self.count] for name, samples in self.millis.items()}

    def sample(self, goes_on: Callable[[], bool]) -> None:
        """Makes one call after another. Beyond `count`, calls go on for the sake of the load's rate."""
        with (self.home / "log").open("r+b", buffering=0) as log:

            def commit(number: int) -> None:
                os.pwrite(log.fileno(), os.urandom(4 * KIB), number % LOG_PAGES * 4 * KIB)
                os.fdatasync(log.fileno())

            calls = dict(zip(NAMES, (self._list, self._read, commit, self._save), strict=True))
            due = time.monotonic() + PERIOD / 2
            while True:
                time.sleep(max(0, due - time.monotonic()))
                if not goes_on():
                    return
                name = min(NAMES, key=lambda name: len(self.millis[name]))
                samples = self.millis[name]
                began = time.monotonic()
                calls[name](len(samples) % self.count)
                samples.append((time.monotonic() - began) * 1000)
                due = began + PERIOD

    def _list(self, number: int) -> None:
        subprocess.run(["ls", "-ln", self.home / f"listed/{number}"], stdout=subprocess.DEVNULL, check=True)

    def _read(self, number: int) -> None:
        with (self.home / "cold").open("rb", buffering=0) as file:
            os.pread(file.fileno(), 4 * KIB, (self._places[number] + 1) * READ_STRIDE)

    def _save(self, number: int) -> None:
        save(self.home / f"saved/{number}", 64 * KIB)
