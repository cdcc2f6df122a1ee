"""The system calls of the trials. Each function runs on the host or in a guest."""

import errno
import fcntl
import hashlib
import os
import random
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Write:
    """Storing it twice has the same effect as storing it once."""

    name: str
    offset: int
    length: int
    seed: int
    is_save: bool = False
    """A save writes a temporary file, and renames it."""

    def content(self) -> bytes:
        return random.Random(self.seed).randbytes(self.length)


def store(directory: Path, write: Write) -> None:
    """Returns once the bytes and the name are durable."""
    path = directory / write.name
    written = path.with_suffix(".new") if write.is_save else path
    with open(os.open(written, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
        file.seek(write.offset)
        file.write(write.content())
        file.flush()
        os.fsync(file)
    if write.is_save:
        written.rename(path)
    if write.offset == 0:
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def digests(directory: Path) -> dict[str, str]:
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in directory.iterdir()}


def try_lock(descriptor: int, start: int = 0, length: int = 0, kind: int = fcntl.LOCK_EX) -> bool:
    try:
        fcntl.lockf(descriptor, kind | fcntl.LOCK_NB, length, start)
    except OSError as error:
        if error.errno not in (errno.EAGAIN, errno.EACCES):
            raise
        return False
    return True


def try_flock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def count_up(path: Path, times: int) -> None:
    """Adds to the number in a file. Only the lock orders the writers, and makes their caches current."""
    with path.open("r+b", buffering=0) as file:
        for _ in range(times):
            fcntl.lockf(file, fcntl.LOCK_EX)
            number = int(os.pread(file.fileno(), 8, 0))
            os.pwrite(file.fileno(), b"%8d" % (number + 1), 0)
            fcntl.lockf(file, fcntl.LOCK_UN)
