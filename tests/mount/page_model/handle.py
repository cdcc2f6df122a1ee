"""An open file of a worker, with its mapping, and the system calls that read from it."""

import fcntl
import os
from pathlib import Path

from .history import FILE_MAX
from .mapping import Mapping

READ_ONLY = os.O_RDONLY
READ_WRITE = os.O_RDWR
WRITE_ONLY = os.O_WRONLY
APPENDING = os.O_WRONLY | os.O_APPEND
MODE_NAMES = {READ_ONLY: "O_RDONLY", READ_WRITE: "O_RDWR", WRITE_ONLY: "O_WRONLY", APPENDING: "O_APPEND"}


def inode_of(fd: int) -> int:
    """Unlike `fstat`, this refreshes nothing in the kernel."""
    info = os.open(f"/proc/self/fdinfo/{fd}", os.O_RDONLY)
    words = os.read(info, 4096).split()
    os.close(info)
    return int(words[words.index(b"ino:") + 1])


class Handle:
    def __init__(self, path: str, mode: int, turns_left: int) -> None:
        self.fd = os.open(path, mode)
        self.mode = mode
        self.turns_left = turns_left
        self.inode = inode_of(self.fd)
        self.is_only_mapped = False
        self._mapping: Mapping | None = None

    def path(self) -> str:
        """It leads to the file even after its removal."""
        return f"/proc/self/fd/{self.fd}"

    def mapping(self) -> Mapping:
        if self._mapping is None:
            self._mapping = Mapping(self.fd, FILE_MAX, self.mode == READ_WRITE)
        return self._mapping

    def is_broken(self) -> bool:
        return self._mapping is not None and self._mapping.is_broken

    def keep_only_mapping(self) -> None:
        """Closes the descriptor. The mount does not hear of the one with O_PATH that takes its place."""
        self.mapping()
        opened = self.fd
        self.fd = os.open(self.path(), os.O_PATH)
        self.is_only_mapped = True
        os.close(opened)

    def unmap(self) -> None:
        if self._mapping:
            self._mapping.close()
        self._mapping = None

    def close(self) -> None:
        self.unmap()
        os.close(self.fd)


class Reads:
    """Each method reads a range of a file with one system call, whose name it has."""

    def __init__(self, scratch: Path) -> None:
        self._memory = os.memfd_create("sent")
        self._pipe_out, self._pipe_in = os.pipe()
        fcntl.fcntl(self._pipe_in, fcntl.F_SETPIPE_SZ, 2 * FILE_MAX)
        self._scratch = os.open(scratch, os.O_RDWR | os.O_CREAT)

    def read(self, fd: int, start: int, length: int) -> bytes:
        os.lseek(fd, start, os.SEEK_SET)
        return os.read(fd, length)

    def pread(self, fd: int, start: int, length: int) -> bytes:
        return os.pread(fd, length, start)

    def sendfile(self, fd: int, start: int, length: int) -> bytes:
        os.lseek(self._memory, 0, os.SEEK_SET)
        return os.pread(self._memory, os.sendfile(self._memory, fd, start, length), 0)

    def splice(self, fd: int, start: int, length: int) -> bytes:
        """The pipe holds the file's own pages, so emptying it is a part of the call."""
        count = os.splice(fd, self._pipe_in, length, offset_src=start)
        return os.read(self._pipe_out, count) if count else b""

    def copy_file_range(self, fd: int, start: int, length: int) -> bytes:
        return os.pread(self._scratch, os.copy_file_range(fd, self._scratch, length, start, 0), 0)
