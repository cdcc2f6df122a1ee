"""What all loads share: their processes, and a ledger of acknowledged transactions on the local disk."""

import signal
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

from pykit.processes import Process
from pykit.waiting import Failure


class Load(ABC):
    """Only child processes keep files of a mount open. Otherwise, a cut would block each fork of the test."""

    def __init__(self, name: str, logs: Path, mount: Path) -> None:
        self.name, self.mount = name, mount
        self.log, self.ledger = logs / f"{name}.log", logs / f"{name}.ledger"
        self.ledger.touch()
        self._processes: dict[Process, signal.Signals] = {}

    @abstractmethod
    def create(self) -> None:
        """Makes the files, durably."""

    @abstractmethod
    def recover(self) -> None:
        """Opens the files as after a crash. Fails unless they are intact, and match the ledger."""

    @abstractmethod
    def write(self) -> None:
        """Starts to write. A transaction enters the ledger after its acknowledgement."""

    def spawn(self, *command: str | Path, killed_by: signal.Signals = signal.SIGKILL) -> None:
        process = Process(self.log, *command)
        process.start()
        self._processes[process] = killed_by

    def expect_running(self) -> None:
        for process in self._processes:
            process.pid()

    def kill(self) -> None:
        while self._processes:
            process, how = self._processes.popitem()
            process.discard(how)

    def acknowledged(self) -> list[str]:
        return self.ledger.read_text().split("\n")[:-1]

    def expect_stored(self, stored: Iterable[str]) -> None:
        if lost := list(Counter(self.acknowledged()) - Counter(stored)):
            raise Failure(f"{self.name} has lost {len(lost)} acknowledged transactions, such as {lost[:5]}")
