"""A writer of an SQLite database. As a program, this module writes until its first error."""

import sqlite3
import sys
import time
import uuid
from contextlib import closing
from pathlib import Path

from pykit.waiting import PATIENCE, Failure

from .load import Load

PAUSE = 0.2
"""Seconds between transactions. SQLite polls for locks, so a writer that never rests starves the others."""


def connect(path: Path) -> sqlite3.Connection:
    database = sqlite3.connect(path, isolation_level=None, timeout=PATIENCE)
    # The short WAL is checkpointed and overwritten during the faults.
    database.executescript("pragma synchronous = full; pragma wal_autocheckpoint = 100")
    return database


def create(path: Path, mode: str) -> None:
    path.parent.mkdir(exist_ok=True)
    with closing(connect(path)) as database:
        database.execute(f"pragma journal_mode = {mode}")
        database.execute("create table if not exists entries (name text unique, filler)")


def commit(database: sqlite3.Connection) -> str:
    name = uuid.uuid4().hex
    database.execute("insert into entries values (?, randomblob(500))", [name])
    return name


def checked_names(path: Path) -> list[str]:
    with closing(connect(path)) as database:
        if (findings := database.execute("pragma integrity_check").fetchall()) != [("ok",)]:
            raise Failure(f"{path} is corrupt: {findings}")
        return [name for [name] in database.execute("select name from entries")]


class Sqlite(Load):
    """All loads with the same journal mode share a database."""

    def __init__(self, name: str, logs: Path, mount: Path, mode: str) -> None:
        super().__init__(name, logs, mount)
        self.mode = mode

    def path(self) -> Path:
        return self.mount / f"sqlite-{self.mode}" / "database"

    def create(self) -> None:
        create(self.path(), self.mode)

    def recover(self) -> None:
        self.expect_stored(checked_names(self.path()))

    def write(self) -> None:
        self.spawn(sys.executable, "-m", __name__, self.path(), self.ledger)


def main(path: Path, ledger: Path) -> None:
    with closing(connect(path)) as database, ledger.open("a", buffering=1) as notes:
        while True:
            notes.write(f"{commit(database)}\n")
            time.sleep(PAUSE)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
