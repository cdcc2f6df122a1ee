"""A program that keeps a database open, and reads its rows again and again. Any error ends it."""

import sys
import time
from pathlib import Path

from .application import PAUSE, append, read_acknowledged
from .engines import ENGINES

KINDS = ("sqlite-wal", "lmdb", "lmdb-writemap")
"""The others must write before they can read: SQLite rolls a journal back, and PostgreSQL recovers."""


def main(kind: str, directory: Path, ledger: Path, reads: Path) -> None:
    engine = ENGINES[kind](directory)
    while True:
        read_acknowledged(engine, ledger)
        append(reads, "read")
        time.sleep(PAUSE)


if __name__ == "__main__":
    main(sys.argv[1], *map(Path, sys.argv[2:]))
