"""The history of changes. All workers append to one log, and each replays it into its own copy of the files.

Holds: a change is logged before its call begins and after it has returned, and a lock outside the mounts
keeps other changes from its bytes meanwhile. So each byte, length and name has one order of changes, while
changes of neighbouring bytes run at the same time.
Not here: what a call may return (`judge`).
"""

import fcntl
import os
import random
import struct
import time
from collections import deque
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

PAGE = os.sysconf("SC_PAGE_SIZE")
FILE_MAX = 80 * PAGE
"""More than the kernel reads ahead, and than it copies in one batch."""
NAMES = ("a/0", "b/1", "a/2", "a/3", "b/4", "b/5")
NO_NAME = -1
NO_FILE = 0
POOL_STARTS = 1 << 20
POOL = random.Random(0).randbytes(POOL_STARTS + FILE_MAX).replace(b"\0", b"\1")
"""Each write takes a slice of these bytes. None is zero, so only a hole has zeros."""
# The size of a record divides a page, so a reader of the log never sees half of one.
RECORD = struct.Struct("?BBxxxxxQqqqqqd")


class Kind(IntEnum):
    CREATE = 0
    WRITE = 1
    APPEND = 2
    STORE = 3
    TRUNCATE = 4
    RENAME = 5


class Change(NamedTuple):
    """A truncation has its length in `start` and `end`, and a rename has its two names there."""

    kind: int
    mount: int
    inode: int
    start: int
    end: int
    old_len: int
    new_len: int
    pool_start: int
    began: float

    def data(self) -> bytes:
        return POOL[self.pool_start : self.pool_start + self.end - self.start]

    def first(self) -> int:
        """Where its effect begins, which is before `start` if it leaves a hole."""
        return min(self.start, self.old_len)

    def effect(self) -> bytes:
        """The bytes from `first` on."""
        return bytes(self.start - self.first()) + self.data()

    def __str__(self) -> str:
        what = f"{self.start}..{self.end}"
        if self.kind == Kind.RENAME:
            what = f"{'a new file' if self.start == NO_NAME else NAMES[self.start]} to {NAMES[self.end]}"
        elif self.old_len != self.new_len:
            what += f", length {self.old_len} to {self.new_len}"
        age_ms = (time.monotonic() - self.began) * 1000
        return f"{Kind(self.kind).name.lower()} {what} on mount {self.mount}, begun {age_ms:.0f} ms ago"


@dataclass
class File:
    content: bytearray = field(default_factory=bytearray)
    """With all changes that have returned."""
    past: deque[Change] = field(default_factory=lambda: deque(maxlen=1000))
    """The last of those changes."""
    removed_at: int | None = None
    """The count of changes when the file lost its name."""

    def has_grown_past(self, position: int, mount: int) -> bool:
        """True if the last change that extended the file beyond `position` came from another mount."""
        growths = (change for change in reversed(self.past) if change.old_len <= position < change.new_len)
        return next((change.mount != mount for change in growths), False)


class History:
    """Make it before the workers are forked."""

    def __init__(self) -> None:
        self._log = os.memfd_create("history")
        fcntl.fcntl(self._log, fcntl.F_SETFL, os.O_APPEND)
        self._replayed_len = 0
        self.files: dict[int, File] = {}
        self.names = [NO_FILE] * len(NAMES)
        self.running: list[Change] = []
        self.change_count = 0

    def logged_count(self) -> int:
        """The number of changes, without a replay."""
        return os.fstat(self._log).st_size // (2 * RECORD.size)

    def log(self, change: Change, has_returned: bool) -> None:
        os.write(self._log, RECORD.pack(has_returned, *change))

    def replay(self) -> list[Change]:
        """Returns the changes that have begun since the last replay."""
        begun = []
        while True:
            records = os.pread(self._log, 1 << 14, self._replayed_len)
            self._replayed_len += len(records)
            for record in RECORD.iter_unpack(records):
                change = Change._make(record[1:])
                if record[0]:
                    self.running.remove(change)
                    self._apply(change)
                else:
                    self.running.append(change)
                    begun.append(change)
            if len(records) < 1 << 14:
                return begun

    def _apply(self, change: Change) -> None:
        self.change_count += 1
        if change.kind == Kind.CREATE:
            self.files[change.inode] = File()
        if change.kind == Kind.RENAME:
            if replaced := self.files.get(self.names[change.end]):
                replaced.removed_at = self.change_count
            self.names[change.end] = change.inode
            if change.start != NO_NAME:
                self.names[change.start] = NO_FILE
        elif file := self.files.get(change.inode):
            file.content[change.first() : change.end] = change.effect()
            if change.kind == Kind.TRUNCATE:
                del file.content[change.new_len :]
            file.past.append(change)

    def forget_removed(self, age: int) -> None:
        """Forgets the files that lost their names more than `age` changes ago."""
        for inode, file in list(self.files.items()):
            if file.removed_at is not None and file.removed_at + age < self.change_count:
                del self.files[inode]

    def try_lock(self, inode: int, start: int, end: int) -> bool:
        """Takes the right to change these bytes. The range of `NO_FILE` stands for all names."""
        try:
            fcntl.lockf(self._log, fcntl.LOCK_EX | fcntl.LOCK_NB, end - start, _lock_base(inode) + start)
        except BlockingIOError:
            return False
        return True

    def unlock(self) -> None:
        fcntl.lockf(self._log, fcntl.LOCK_UN)


def _lock_base(inode: int) -> int:
    return inode % (1 << 32) * 2 * FILE_MAX
