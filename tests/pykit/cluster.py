"""What every cluster offers, wherever its servers run: commands, health, logs and mounts.

`loopback`, `bridged` and `sites.cluster` place the servers.
"""

import json
import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from . import processes
from .processes import Process, Word
from .waiting import PATIENCE, Failure, eventually, until


class Cluster:
    def __init__(self, program: Path, state: Path, logs: Path) -> None:
        self.program = program
        self.state = state
        self.logs = logs
        self.variables: dict[str, str] = {}
        self.client_place: Sequence[str] = ()
        """The words that enter the namespace in which commands run by default."""

    def key(self, name: str) -> Path:
        return self.state / f"pohmelfs-keys/{name}.key"

    def log(self, name: str) -> Path:
        return self.logs / f"{name}.log"

    def launcher(self, place: Sequence[str] = (), **variables: Word) -> list[str]:
        """The words that run a command with this cluster's variables. The caller's may name a real one."""
        inherited = [name for name in os.environ if name.startswith("POHMELFS_") and name != "POHMELFS_LOG"]
        return [
            *(place or self.client_place),
            "env",
            *(f"--unset={name}" for name in inherited),
            *(f"{name}={value}" for name, value in (self.variables | variables).items()),
        ]

    def process(self, name: str, *words: Word, place: Sequence[str] = ()) -> Process:
        """A run of the program that has not started yet."""
        return Process(self.log(name), *self.launcher(place), self.program, *words)

    def attempt(self, words: str, *more: Word) -> subprocess.CompletedProcess[str]:
        """Runs the program once. Only `words` is split at spaces."""
        return processes.attempt(*self.launcher(), self.program, *words.split(), *more)

    def run(self, words: str, *more: Word, place: Sequence[str] = ()) -> str:
        """Like `attempt`, but the command must succeed. Returns its output."""
        try:
            return processes.run(*self.launcher(place), self.program, *words.split(), *more)
        except Failure as failure:
            with self.log("failed-commands").open("a") as log:
                print(failure, file=log)
            raise

    def insist(self, words: str, *more: Word) -> str:
        """Repeats a command that a fault may interrupt."""
        return eventually(lambda: self.run(words, *more))

    def rows(self, words: str) -> list[Any]:
        return [json.loads(line) for line in self.insist(words, "--json").splitlines()]

    def status(self) -> Any:
        """Empty if no server answers."""
        return json.loads(self.attempt("status --json").stdout or "{}")

    def leader(self) -> int:
        return int(until("a leader", lambda: self.status().get("leader")))

    def expect_health(self) -> None:
        status = self.status()
        if not status:
            raise Failure("no server reports the health")
        if status["health"] != "ok":
            raise Failure(f"health is {status['health']}: {status['reasons']}")

    def expect_no_panic(self) -> None:
        for log in self.logs.glob("*.log"):
            if b"panicked" in log.read_bytes():
                raise Failure(f"a process has panicked: see {log}")


class Mount:
    OWN_CLIENT = f"separate,nosupervisor,connect_timeout={PATIENCE}"
    """With these options, a mount shares nothing with others, and stays dead after a crash."""

    def __init__(
        self, cluster: Cluster, name: str, launcher: Sequence[str], options: str = OWN_CLIENT
    ) -> None:
        self.name = name
        self.path = cluster.state / name
        self.path.mkdir()
        words = ("mount", "--foreground", "-o", options, self.path)
        self.process = Process(cluster.log(name), *launcher, cluster.program, *words)

    def start(self) -> None:
        self.process.start()
        until(self.name, lambda: self.process.pid() and self.path.is_mount(), PATIENCE)

    def stop(self) -> None:
        self.process.stop(signal.SIGTERM)

    def restart(self) -> None:
        """Empties all caches."""
        self.stop()
        self.start()

    def crash(self) -> None:
        """Kills the program if it runs, and removes the mount if it is there."""
        try:
            self.process.stop(signal.SIGKILL)
        finally:
            # A dead mount answers no `stat`.
            if processes.attempt("findmnt", "--nocanonicalize", "--mountpoint", self.path).stdout:
                processes.run("umount", "--internal-only", "--no-canonicalize", "--lazy", self.path)
