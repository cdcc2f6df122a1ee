"""Two programs that need coherent mappings, and run on all mounts at once: a shared counter, and SQLite."""

import ctypes
import os
import random
import sqlite3
import time
from contextlib import closing
from pathlib import Path

from .board import MOUNT_COUNT, Count
from .history import PAGE
from .judge import Finding
from .mapping import LIBC, Mapping
from .tally import BUSY, Tally

ROW_COUNT = 50


class Bounds:
    """A count must have each increment that returned before it was read, and none that began after."""

    def __init__(self, count: Count) -> None:
        self._count = count
        self._lost = 0
        self._least = 0

    def begin(self) -> None:
        self._least = sum(self._count.done)

    def judge(self, value: int) -> Finding | None:
        """Reports a lasting loss only once."""
        most = sum(self._count.begun)
        known_lost = self._lost
        self._lost = max(self._least - value, 0)
        if self._lost > known_lost or value > most:
            return Finding("wrong count", f"{value} instead of {self._least} to {most}")
        return None


class SharedCounter:
    """The counter is a semaphore, because `sem_post` is an atomic increment that Python can call."""

    def __init__(self, root: Path, tally: Tally) -> None:
        self._path = root / "counter"
        self._tally = tally
        self._bounds = Bounds(tally.board.counter)

    def make(self) -> None:
        self._path.write_bytes(bytes(PAGE))

    def run(self, dice: random.Random) -> None:
        tally = self._tally
        count = tally.board.counter
        while not tally.board.is_ending:
            tally.begin("counter open")
            with closing(self._map()) as mapping:
                for _ in range(dice.randrange(1, 100)):
                    for _ in range(dice.randrange(1, 100)):
                        tally.begin("counter increment")
                        count.begun[tally.mount] += 1
                        LIBC.sem_post(ctypes.c_void_p(mapping.address))
                        count.done[tally.mount] += 1
                        tally.end()
                    self._load("counter load", mapping)
                    if tally.board.is_ending:
                        break
                    time.sleep(dice.uniform(0, 0.1))

    def check(self) -> None:
        with closing(self._map()) as mapping:
            self._load("counter at the end", mapping)

    def _map(self) -> Mapping:
        fd = os.open(self._path, os.O_RDWR)
        mapping = Mapping(fd, PAGE, is_writable=True)
        os.close(fd)
        return mapping

    def _load(self, call: str, mapping: Mapping) -> None:
        self._tally.begin(call)
        self._bounds.begin()
        value = ctypes.c_int()
        LIBC.sem_getvalue(ctypes.c_void_p(mapping.address), ctypes.byref(value))
        self._tally.end(self._bounds.judge(value.value))


class Database:
    """Each commit adds one to a row and to a total, which lie in different pages."""

    def __init__(self, root: Path, tally: Tally) -> None:
        self._path = root / "sqlite/db"
        self._tally = tally
        self._bounds = Bounds(tally.board.commits)

    def make(self) -> None:
        self._path.parent.mkdir()
        with closing(self._connect()) as db:
            db.executescript("""
                PRAGMA journal_mode = WAL;
                CREATE TABLE total(count);
                CREATE TABLE parts(id INTEGER PRIMARY KEY, count, filling);
                INSERT INTO total VALUES (0);
            """)

    def run(self, dice: random.Random) -> None:
        tally = self._tally
        while not tally.board.is_ending:
            tally.begin("SQLite open")
            try:
                with closing(self._connect()) as db:
                    db.execute(f"PRAGMA wal_autocheckpoint = {dice.choice((10, 100))}")
                    db.execute(f"PRAGMA mmap_size = {dice.choice((0, 1 << 20))}")
                    db.execute("PRAGMA synchronous = NORMAL")
                    for _ in range(dice.randrange(1, 100)):
                        self._commit(db, dice)
                        time.sleep(dice.uniform(0, 0.1 * MOUNT_COUNT))
                        self._query("SQLite query", db)
                        if tally.board.is_ending:
                            break
            except sqlite3.Error as error:
                # SQLite gives up on a lock that a stopped mount holds.
                is_busy = str(error) in ("database is locked", "locking protocol")
                tally.end(Finding(BUSY if is_busy else "error of SQLite", str(error)))
                if not is_busy:
                    return

    def check(self) -> None:
        self._tally.begin("SQLite at the end")
        try:
            with closing(self._connect()) as db:
                verdict = db.execute("PRAGMA integrity_check").fetchone()[0]
                if verdict != "ok":
                    raise sqlite3.DatabaseError(verdict)
                self._query("SQLite at the end", db)
        except sqlite3.Error as error:
            self._tally.end(Finding("error of SQLite", str(error)))

    def _connect(self) -> sqlite3.Connection:
        return sqlite3.connect(self._path, timeout=10, isolation_level=None)

    def _commit(self, db: sqlite3.Connection, dice: random.Random) -> None:
        tally = self._tally
        tally.begin("SQLite commit")
        db.execute("BEGIN IMMEDIATE")
        db.execute("UPDATE total SET count = count + 1")
        db.execute(
            "INSERT INTO parts VALUES (?1, 1, ?2) ON CONFLICT DO UPDATE SET count = count + 1, filling = ?2",
            (dice.randrange(ROW_COUNT), dice.randbytes(dice.randrange(2 * PAGE))),
        )
        tally.board.commits.begun[tally.mount] += 1
        db.execute("COMMIT")
        tally.board.commits.done[tally.mount] += 1
        tally.end()

    def _query(self, call: str, db: sqlite3.Connection) -> None:
        self._tally.begin(call)
        self._bounds.begin()
        total, parts = db.execute("SELECT count, (SELECT total(count) FROM parts) FROM total").fetchall()[0]
        torn = Finding("torn commit", f"the total is {total}, and its parts make {parts:.0f}")
        self._tally.end(self._bounds.judge(total) or (torn if total != parts else None))
