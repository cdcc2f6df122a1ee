"""The SQLite databases of upgrade.sh. Any failed call ends this program, and no lock is tried twice.

write DIR STATE   commits until STATE/stop exists, and notes each commit in STATE/committed
locked DIR...     checks that other processes hold the lasting locks
check DIR STATE   checks that the databases are sound, and have exactly the noted commits
"""

import fcntl
import hashlib
import sqlite3
import sys
import time
from pathlib import Path

# The first two keep a write lock and a read lock while they are open. The last locks for each transaction.
MODES = {"exclusive": "locking_mode", "wal": "journal_mode", "delete": "journal_mode"}
# The length and the start of the bytes on which SQLite takes these locks.
LOCKED_RANGE = (510, (1 << 30) + 2)


def body(number: int) -> bytes:
    return hashlib.shake_128(str(number).encode()).digest(1000)


def expect(database: sqlite3.Connection, query: str, rows: object) -> None:
    if (found := database.execute(query).fetchall()) != rows:
        sys.exit(f"`{query}` gives {len(found)} unexpected rows: {str(found)[:200]}")


def write(directory: Path, state: Path) -> None:
    directory.mkdir()
    databases = [sqlite3.connect(directory / mode, timeout=0) for mode in MODES]
    for database, (mode, pragma) in zip(databases, MODES.items(), strict=True):
        expect(database, f"pragma {pragma} = {mode}", [(mode,)])
        database.executescript(
            "pragma synchronous = full; pragma wal_autocheckpoint = 20;"
            "create table notes(id integer primary key, body)"
        )
    number = 0
    while not (state / "stop").exists():
        for database in databases:
            database.execute("insert into notes values (?, ?)", (number, body(number)))
        # The pause is inside the transactions, so that an upgrade meets open ones.
        time.sleep(0.1)
        for database in databases:
            database.commit()
        with (state / "committed").open("a") as ledger:
            print(number, file=ledger)
        number += 1
    for database in databases:
        database.close()


def locked(*directories: Path) -> None:
    for directory in directories:
        for mode, conflicting in (("exclusive", fcntl.LOCK_SH), ("wal", fcntl.LOCK_EX)):
            with (directory / mode).open("r+b") as file:
                try:
                    fcntl.lockf(file, conflicting | fcntl.LOCK_NB, *LOCKED_RANGE)
                except BlockingIOError:
                    continue
            sys.exit(f"{directory / mode} has lost its lock")


def check(directory: Path, state: Path) -> None:
    rows = [(number, body(number)) for number in map(int, (state / "committed").read_text().split())]
    for mode in MODES:
        database = sqlite3.connect(directory / mode)
        expect(database, "pragma integrity_check", [("ok",)])
        expect(database, "select * from notes order by id", rows)
        print(f"{directory / mode} has its {len(rows)} commits")


{"write": write, "locked": locked, "check": check}[sys.argv[1]](*map(Path, sys.argv[2:]))
