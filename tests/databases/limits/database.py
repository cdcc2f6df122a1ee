"""The processes of one database, and what they have reported."""

import signal
import sys
from pathlib import Path

from pykit.processes import Process, run
from pykit.waiting import Failure

from .. import postgres
from . import application, reader
from .conditions import Effect


class Database:
    """Two applications share its files, locks and mappings on one mount."""

    def __init__(self, kind: str, effect: Effect, notes: Path) -> None:
        self.kind = kind
        self.effect = effect
        self.has_reader = effect is Effect.REFUSES_WRITES and kind in reader.KINDS
        self.log = notes / f"{kind}.log"
        self.ledger = notes / f"{kind}.ledger"
        self.refusals = notes / f"{kind}.refusals"
        self.reads = notes / f"{kind}.reads"
        self.ledger.touch()
        self.reads.touch()
        self.refusals.touch()
        self._applications: list[Process] = []

    def create(self, volume: Path) -> None:
        (volume / self.kind).mkdir()

    def start(self, volume: Path) -> None:
        words = (self.kind, self.effect.name, volume / self.kind, self.ledger, self.refusals)
        for _ in range(2):
            self._launch(application.__name__, *words)

    def start_reader(self, volume: Path) -> None:
        """The reader stays until the next restart."""
        if self.has_reader:
            self._launch(reader.__name__, self.kind, volume / self.kind, self.ledger, self.reads)

    def _launch(self, module: str, *words: str | Path) -> None:
        process = Process(self.log, sys.executable, "-m", module, *words)
        process.start()
        self._applications.append(process)

    def supervise(self) -> None:
        """Fails if an application has found a loss, has failed to read, or has died of a signal."""
        for process in self._applications:
            process.pid()

    def check(self) -> None:
        """The applications check an embedded database whenever they open it."""

    def kill(self) -> None:
        while self._applications:
            self._applications.pop().discard(signal.SIGKILL)

    def commit_count(self) -> int:
        return self.ledger.read_text().count("\n")

    def read_count(self) -> int:
        return self.reads.read_text().count("\n")

    def refusal_count(self) -> int:
        return self.refusals.read_text().count("\n")


class PostgresDatabase(Database):
    _server: Process | None = None

    def create(self, volume: Path) -> None:
        postgres.initialise(volume / self.kind, "--wal-segsize=1")

    def start(self, volume: Path) -> None:
        self._server = Process(self.log, *postgres.server_command(volume / self.kind))
        self._server.start()
        super().start(volume)

    def supervise(self) -> None:
        super().supervise()
        if self._server:
            try:
                self._server.pid()
            except Failure:
                # The server ends by design when it cannot write its log.
                self._server.start()

    def check(self) -> None:
        run("pg_amcheck", "--install-missing", "--heapallindexed", "--schema=public")

    def kill(self) -> None:
        super().kill()
        if self._server:
            self._server.discard(signal.SIGQUIT)
