"""Open files. ``RawFile`` calls the cluster, and the buffered classes of Python's ``io`` wrap it."""

from __future__ import annotations

import errno
import io
import posixpath
import uuid
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from ._copies import ACCESS_LIST
from ._native import Connection, OpenFile, rights_of_copy, umask

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer
    from fsspec import AbstractFileSystem

# The maximum number of bytes to read or write in one call. It is limited because the library copies them.
PART_MAX = 8 << 20
# The buffer is large enough to make the cost of a call negligible, and small enough for random reads.
BUFFER_LEN = 256 << 10


class RawFile(io.RawIOBase):
    """A file of the cluster with a position.

    Its ``name`` is a URL, because libraries take a path in that place for one of the local disk.
    """

    _open_file: OpenFile | None = None

    def __init__(self, connection: Connection, url: str, path: str, mode: str, private: bool = False) -> None:
        self.name = url
        self.mode = mode
        self._open_file = connection.open(path, mode, private)
        self._position = self.size if "a" in mode else 0

    @property
    def _file(self) -> OpenFile:
        if self._open_file is None:
            raise ValueError("I/O operation on closed file")
        return self._open_file

    @property
    def size(self) -> int:
        return self._file.size()

    def readable(self) -> bool:
        return "r" in self.mode or "+" in self.mode

    def writable(self) -> bool:
        return "r" not in self.mode or "+" in self.mode

    def seekable(self) -> bool:
        return True

    def _read(self, count: int) -> bytes:
        if not self.readable():
            raise io.UnsupportedOperation(f"{self.name} is not open for reading")
        data = self._file.read_at(self._position, min(count, PART_MAX))
        self._position += len(data)
        return data

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        view = memoryview(buffer).cast("B")
        filled = 0
        while filled < len(view) and (data := self._read(len(view) - filled)):
            view[filled : filled + len(data)] = data
            filled += len(data)
        return filled

    def readall(self) -> bytes:
        return b"".join(iter(lambda: self._read(PART_MAX), b""))

    def write(self, buffer: ReadableBuffer, /) -> int:
        view = memoryview(buffer).cast("B")
        if "a" in self.mode:
            self._position = self._file.append(bytes(view))
        else:
            view = view[:PART_MAX]
            self._file.write_at(self._position, bytes(view))
        self._position += len(view)
        return len(view)

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        if whence == io.SEEK_CUR:
            offset += self._position
        elif whence == io.SEEK_END:
            offset += self.size
        elif whence != io.SEEK_SET:
            raise ValueError(f"whence is {whence}: give 0, 1 or 2")
        if offset < 0:
            raise OSError(errno.EINVAL, "cannot seek before the start of the file", self.name)
        self._position = offset
        return offset

    def truncate(self, size: int | None = None, /) -> int:
        size = self._position if size is None else size
        self._file.truncate(size)
        return size

    def flush(self) -> None:
        if self._open_file is not None and self.writable():
            self._open_file.flush()

    def close(self) -> None:
        try:
            super().close()
        finally:
            self._open_file = None


class Reader(io.BufferedReader):
    """A buffered file with the attribute ``size``, which fsspec expects."""

    def __init__(self, fs: AbstractFileSystem, raw: RawFile) -> None:
        super().__init__(raw, BUFFER_LEN)
        self.size = raw.size
        self._fs = fs

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        return reopen, (self._fs, self.name, self.tell())


def reopen(fs: AbstractFileSystem, path: str, position: int) -> Reader:
    """Makes the copy of a pickled ``Reader``."""
    file: Reader = fs.open(path, "rb")
    file.seek(position)
    return file


class Writer(io.BufferedIOBase):
    """A buffered file whose ``flush`` makes the bytes durable and visible to other clients.

    It is no ``io.BufferedWriter``: pandas takes such a file for a local one, and writes to its name instead.
    """

    def __init__(self, raw: RawFile) -> None:
        self.raw, self.name, self.mode = raw, raw.name, raw.mode
        self._buffer = io.BufferedWriter(raw, BUFFER_LEN)

    @property
    def closed(self) -> bool:
        return self._buffer.closed

    def writable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def write(self, buffer: ReadableBuffer, /) -> int:
        return self._buffer.write(buffer)

    def tell(self) -> int:
        return self._buffer.tell()

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        return self._buffer.seek(offset, whence)

    def truncate(self, size: int | None = None, /) -> int:
        return self._buffer.truncate(size)

    def flush(self) -> None:
        self._buffer.flush()
        self.raw.flush()

    def close(self) -> None:
        self._buffer.close()


class ReaderWriter(io.BufferedRandom):
    """Like ``Writer``, for modes with ``+``."""

    def flush(self) -> None:
        super().flush()
        self.raw.flush()


class StagedWriter(Writer):
    """A file of an fsspec transaction. It has a temporary name until the commit."""

    def __init__(self, connection: Connection, url: str, path: str, replace: bool, bits: int | None) -> None:
        self._connection, self._target, self._replace, self._bits = connection, path, replace, bits
        self._temporary = posixpath.join(posixpath.dirname(path), f".pohmelfs-{uuid.uuid4().hex}")
        self._replaced = stat_if_there(connection, path)
        private = bool(self._replaced) or bits is not None
        super().__init__(RawFile(connection, url, self._temporary, "xb", private))

    def _keep_rights(self, old: dict[str, Any], is_there: bool) -> bool:
        """Gives the new file the rights of the replaced one, or fewer. Tells whether they are the same."""
        with suppress(PermissionError):
            self._connection.chown(self._temporary, None, old["gid"])
            self._connection.chown(self._temporary, old["uid"], None)
        paths = [self._temporary, self._target] if is_there else [self._temporary]
        if any(self._connection.has_xattr(path, ACCESS_LIST) for path in paths):
            return False
        gid = self._connection.stat(self._temporary, follow=False)["gid"]
        mode = rights_of_copy(old["mode"], old["gid"], gid, has_list=False, inherits_list=False)
        self._connection.chmod(self._temporary, mode)
        return bool(mode == old["mode"] & 0o777)

    def commit(self) -> None:
        self.close()
        there = stat_if_there(self._connection, self._target)
        if old := there or self._replaced:
            if not self._keep_rights(old, bool(there)) and there and self._replace:
                # A copy changes the contents in one step too, and the file keeps its group and access list.
                try:
                    self._connection.copy(self._temporary, self._target)
                except PermissionError:
                    pass
                except OSError:
                    self.discard()
                    raise
                else:
                    return self.discard()
        elif self._bits is not None:
            self._connection.chmod(self._temporary, self._bits & ~umask())
        try:
            self._connection.rename(self._temporary, self._target, self._replace)
        except (FileExistsError, IsADirectoryError):
            self.discard()
            raise

    def discard(self) -> None:
        self._connection.unlink(self._temporary)
        self.close()


def stat_if_there(connection: Connection, path: str) -> dict[str, Any] | None:
    try:
        return connection.stat(path, follow=True)
    except FileNotFoundError:
        return None


def open_file(
    fs: AbstractFileSystem, connection: Connection, path: str, mode: str, autocommit: bool, bits: int | None
) -> io.IOBase:
    """Opens a file in a binary mode of Python's ``open``. ``bits`` bounds the permissions of a new file."""
    kind, url = mode.replace("b", "", 1), fs.unstrip_protocol(path)
    if kind.removesuffix("+") not in ("r", "w", "x", "a"):
        raise ValueError(f"invalid mode {mode!r}: give r, w, x or a, with + and b if needed")
    if kind == "r":
        return Reader(fs, RawFile(connection, url, path, mode))
    if not autocommit:
        if kind not in ("w", "x"):
            raise ValueError(f"a transaction writes whole files: use mode w or x, not {mode!r}")
        return StagedWriter(connection, url, path, kind == "w", bits)
    if bits is not None and stat_if_there(connection, path):
        bits = None
    raw = RawFile(connection, url, path, mode, private=bits is not None)
    if bits is not None:
        connection.chmod(path, bits & ~umask())
    if "a" in kind:
        # Return the file without a buffer. A buffer could split one record into two appends, and would repeat
        # an append whose outcome is unknown.
        return raw
    return ReaderWriter(raw, BUFFER_LEN) if "+" in kind else Writer(raw)
