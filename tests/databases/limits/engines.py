"""One table of named rows in each kind of database."""

import ctypes
import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from pykit.waiting import Failure

from ..postgres import query


class Refused(Exception):
    """An error that a limit may cause. Any other exception means damage."""


class Findings(Exception):
    """What the check of a database reports: damage, or pages that it could not read."""


class Engine(Protocol):
    def commit(self, name: str, size: int) -> None: ...

    def names(self) -> list[str]: ...

    def close(self) -> None: ...


class Sqlite:
    def __init__(self, mode: str, directory: Path) -> None:
        try:
            self._database = sqlite3.connect(directory / "database", isolation_level=None)
        except sqlite3.OperationalError as error:
            raise Refused(error) from error
        self._execute(f"pragma journal_mode = {mode}")
        self._execute("pragma synchronous = full")
        self._execute("create table if not exists entries (name text unique, filler)")
        if (findings := self._execute("pragma integrity_check")) != [("ok",)]:
            self.close()
            raise Findings(findings)

    def _execute(self, statement: str, *values: object) -> list[Any]:
        try:
            return self._database.execute(statement, values).fetchall()
        except sqlite3.OperationalError as error:
            raise Refused(error) from error

    def commit(self, name: str, size: int) -> None:
        self._execute("insert into entries values (?, randomblob(?))", name, size)

    def names(self) -> list[str]:
        return [name for [name] in self._execute("select name from entries")]

    def close(self) -> None:
        self._database.close()


class LmdbValue(ctypes.Structure):
    _fields_ = (("size", ctypes.c_size_t), ("data", ctypes.c_char_p))


class Lmdb:
    """The constants are those of lmdb.h."""

    READ_ONLY = 0x20000
    WRITE_MAP = 0x80000
    NEXT = 8
    NOT_FOUND = -30798
    MUST_REOPEN = -30795

    def __init__(self, flags: int, directory: Path) -> None:
        self._library = ctypes.CDLL("liblmdb.so.0")
        self._environment = ctypes.c_void_p()
        self._table = ctypes.c_uint()
        self._call("env_create", ctypes.byref(self._environment))
        self._call("env_set_mapsize", self._environment, ctypes.c_size_t(256 << 20))
        try:
            self._call("env_open", self._environment, bytes(directory), flags, 0o644)
        except Refused:
            self.close()
            raise

    def _call(self, function: str, *arguments: object) -> bool:
        """False if there is no further row."""
        code: int = self._library[f"mdb_{function}"](*arguments)
        if code > 0 or code == self.MUST_REOPEN:
            raise Refused(f"{function}: {os.strerror(code)}")
        if code not in (0, self.NOT_FOUND):
            raise Failure(f"mdb_{function} reports damage: {code}")
        return code == 0

    @contextmanager
    def _transaction(self, flags: int) -> Iterator[ctypes.c_void_p]:
        transaction = ctypes.c_void_p()
        self._call("txn_begin", self._environment, None, flags, ctypes.byref(transaction))
        try:
            self._call("dbi_open", transaction, None, 0, ctypes.byref(self._table))
            yield transaction
        except Refused:
            self._library.mdb_txn_abort(transaction)
            raise
        self._call("txn_commit", transaction)

    def commit(self, name: str, size: int) -> None:
        # `names` reads a key up to this zero.
        key = LmdbValue(len(name) + 1, name.encode() + b"\0")
        value = LmdbValue(size, os.urandom(size))
        with self._transaction(0) as transaction:
            self._call("put", transaction, self._table, ctypes.byref(key), ctypes.byref(value), 0)

    def names(self) -> list[str]:
        names = []
        cursor = ctypes.c_void_p()
        key = LmdbValue()
        with self._transaction(self.READ_ONLY) as transaction:
            self._call("cursor_open", transaction, self._table, ctypes.byref(cursor))
            while self._call("cursor_get", cursor, ctypes.byref(key), ctypes.byref(LmdbValue()), self.NEXT):
                names.append(key.data.decode())
            self._library.mdb_cursor_close(cursor)
        return names

    def close(self) -> None:
        self._library.mdb_env_close(self._environment)


class Postgres:
    """A client of the server that the variables name."""

    def __init__(self, _directory: Path) -> None:
        self._execute("create table if not exists entries (name text unique, filler text)")

    def _execute(self, statement: str) -> list[str]:
        try:
            return query(statement)
        except Failure as failure:
            raise Refused(failure) from failure

    def commit(self, name: str, size: int) -> None:
        filler = f"string_agg(md5(random()::text), '') from generate_series(1, {size // 32})"
        self._execute(f"insert into entries select '{name}', {filler}")

    def names(self) -> list[str]:
        return self._execute("select name from entries")

    def close(self) -> None:
        """Each statement has closed its own connection."""


ENGINES: dict[str, Callable[[Path], Engine]] = {
    "sqlite-wal": partial(Sqlite, "wal"),
    "sqlite-journal": partial(Sqlite, "delete"),
    "lmdb": partial(Lmdb, 0),
    "lmdb-writemap": partial(Lmdb, Lmdb.WRITE_MAP),
    "postgres": Postgres,
}
