"""The time of a run: its threads, and the record of what has happened."""

import ctypes
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable

from pykit.waiting import PATIENCE, Failure

DAY = 10
"""Seconds in a day of the test, which makes 360 days in an hour."""
CLONE_FILES = 0x400


class Timeline:
    """Repeats steps in threads until the time is over or one of them fails."""

    def __init__(self) -> None:
        self.began = time.monotonic()
        self.over = threading.Event()
        self.failures: list[str] = []
        self.counts: Counter[str] = Counter()
        self.fault_days: list[float] = []
        self._counting = threading.Lock()
        self._threads: list[threading.Thread] = []

    def day(self) -> float:
        return (time.monotonic() - self.began) / DAY

    def say(self, text: str) -> None:
        print(f"{time.strftime('%T', time.gmtime())} day {self.day():3.0f}: {text}")

    def count(self, what: str, amount: int = 1) -> None:
        with self._counting:
            self.counts[what] += amount

    def attempt(self, name: str, work: Callable[[], None]) -> None:
        """Records any exception of `work` as a failure, which ends the run."""
        try:
            work()
        except Exception as error:
            if not isinstance(error, Failure):
                traceback.print_exc()
            self.failures.append(f"{name}, day {self.day():.0f}: {error}")
            self.over.set()

    def repeat(self, name: str, period: float, step: Callable[[], None]) -> None:
        """Calls `step` every `period` seconds. After a delay, it catches up on at most a day."""

        def loop() -> None:
            # With shared descriptors, each child process would close the open files of all threads. A close
            # waits for a mount that is cut off, so the command that ends the cut would never start.
            if ctypes.CDLL(None, use_errno=True).unshare(CLONE_FILES) != 0:
                raise OSError(ctypes.get_errno(), "unshare")
            due = time.monotonic() + period
            while not self.over.wait(due - time.monotonic()):
                step()
                due = max(due + period, time.monotonic() - DAY)

        thread = threading.Thread(target=self.attempt, args=(name, loop), name=name, daemon=True)
        thread.start()
        self._threads.append(thread)

    def run_for(self, seconds: float) -> None:
        self.over.wait(seconds)
        self.over.set()
        for thread in self._threads:
            thread.join(DAY if self.failures else 2 * PATIENCE)
            if thread.is_alive() and not self.failures:
                self.failures.append(f"{thread.name} hangs")
