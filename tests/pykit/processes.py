"""Commands that end by themselves, and processes that a test starts and stops."""

import signal
import subprocess
from pathlib import Path

from .waiting import PATIENCE, Failure

Word = str | Path


def attempt(*command: Word) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=PATIENCE)


def run(*command: Word) -> str:
    """Returns the output of a command that must succeed."""
    done = attempt(*command)
    if done.returncode != 0:
        raise Failure(f"{' '.join(map(str, command))}: {done.stdout}{done.stderr}".strip())
    return done.stdout


class Process:
    """A server, mount or load. No supervisor restarts it, so the test notices every crash."""

    def __init__(self, log: Path, *command: Word) -> None:
        self.name = log.stem
        self.log = log
        self.command = command
        self._child: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with self.log.open("ab") as log:
            self._child = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def pid(self) -> int | None:
        """None while the test has stopped the process."""
        child = self._child
        if child and child.poll() is not None and child is self._child:
            raise Failure(f"{self.name} has ended with {child.returncode}: see {self.log}")
        return child.pid if child else None

    def stop(self, how: signal.Signals) -> None:
        if self.pid():
            self.discard(how)

    def discard(self, how: signal.Signals) -> None:
        """Like `stop`, but the process may have ended by itself."""
        if child := self._child:
            self._child = None
            child.send_signal(how)
            child.wait(PATIENCE)
