"""Copies between local files and the cluster. The target changes in one step, and holes stay holes."""

from __future__ import annotations

import errno
import io
import os
import stat
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO

from ._native import Download, Upload, rights_of_copy

PART_LEN = 4 << 20
ACCESS_LIST = "system.posix_acl_access"
DEFAULT_LIST = "system.posix_acl_default"

Progress = Callable[[int], object]


def mode_of_copy(mode: int, gid: int, has_list: bool, dir_mode: int, dir_gid: int, dir_has_list: bool) -> int:
    """Returns the mode of a new copy in a directory, before the umask.

    The copy is open to no more users than its source, also if it inherits the directory's default access
    list. Its owner may write it, so it can be repeated.
    """
    new_gid = dir_gid if dir_mode & stat.S_ISGID else os.getegid()
    rights = rights_of_copy(mode, gid, new_gid, has_list, dir_has_list)
    return rights | 0o700 if stat.S_ISDIR(mode) else rights & 0o666 | 0o600


def has_xattr(path: str, name: str) -> bool:
    try:
        return bool(os.getxattr(path, name))
    except OSError as error:
        if error.errno not in (errno.ENOTSUP, errno.ENODATA):
            raise
        return False


def xattrs_of(file: str | int) -> dict[str, bytes]:
    try:
        return {name: os.getxattr(file, name) for name in os.listxattr(file)}
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return {}


def next_data(file: io.FileIO, at: int) -> tuple[int, int]:
    """Returns the start and the end of the first data from ``at`` on, and seeks to the start."""
    try:
        start = file.seek(at, os.SEEK_DATA)
        end = file.seek(start, os.SEEK_HOLE)
    except OSError as error:
        if error.errno not in (errno.ENXIO, errno.EINVAL):
            raise
        end = max(at, os.fstat(file.fileno()).st_size)
        start = end if error.errno == errno.ENXIO else at
    return file.seek(start), end


def send(file: io.FileIO, upload: Upload, progress: Progress) -> None:
    status = os.fstat(file.fileno())
    is_sparse = stat.S_ISREG(status.st_mode) and status.st_blocks < status.st_size // 512
    at = 0
    while True:
        start, end = next_data(file, at) if is_sparse else (at, at + PART_LEN)
        if start > at:
            upload.skip(start - at)
        data = os.read(file.fileno(), min(end - start, PART_LEN))
        progress(start - at + len(data))
        if not data:
            return upload.finish()
        upload.write(data)
        at = start + len(data)


def receive(download: Download, path: str, mode: int, progress: Progress) -> None:
    # A source that cannot be read must fail before the target is touched.
    part = download.read()
    with replacing(path, mode) as file:
        is_regular = stat.S_ISREG(os.fstat(file.fileno()).st_mode)
        while part is not None:
            hole_len, data = part
            if hole_len and is_regular:
                file.truncate(file.seek(hole_len, os.SEEK_CUR))
            else:
                file.writelines(bytes(min(left, PART_LEN)) for left in range(hole_len, 0, -PART_LEN))
            file.write(data)
            progress(hole_len + len(data))
            part = download.read()
        if is_regular:
            file.flush()
            os.fsync(file.fileno())


def can_be_renewed(path: str, old: os.stat_result) -> bool:
    """Tells whether a new file can take the place of ``path`` without a difference for its users."""
    is_descriptor = os.path.abspath(path).startswith(("/dev/fd/", "/dev/std", "/proc/"))
    is_ours = old.st_uid == os.geteuid() and old.st_gid in (os.getegid(), *os.getgroups())
    directory = os.path.dirname(os.path.realpath(path))
    return (
        stat.S_ISREG(old.st_mode)
        and old.st_nlink == 1
        and old.st_dev == os.stat(directory).st_dev
        and not is_descriptor
        and (is_ours or os.geteuid() == 0)
        and all(os.access(each, os.R_OK | os.W_OK) for each in (path, directory))
    )


def is_open_here(status: os.stat_result) -> bool:
    """Tells whether this process has the file open."""
    with suppress(FileNotFoundError):
        for descriptor in os.listdir("/proc/self/fd"):
            with suppress(OSError):
                if os.path.samestat(os.fstat(int(descriptor)), status):
                    return True
    return False


@contextmanager
def replacing(path: str, mode: int) -> Iterator[BinaryIO]:
    """Opens a file that replaces ``path`` at the end. What cannot be replaced is written in place."""
    old = os.stat(path) if os.path.lexists(path) else None
    if old and not can_be_renewed(path, old):
        with open(path, "wb") as file:
            yield file
        return
    if old and old.st_size == 0 and is_open_here(old):
        # The caller will read through its handle, as with a NamedTemporaryFile. No contents can be lost.
        try:
            with open(path, "wb") as file:
                yield file
        except BaseException:
            os.truncate(path, 0)
            raise
        return
    path = os.path.realpath(path)
    temporary = os.path.join(os.path.dirname(path), f".pohmelfs-get-{uuid.uuid4().hex}")
    try:
        with open(
            os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if old else mode), "wb"
        ) as file:
            if old:
                keep_rights(path, old, file.fileno())
            yield file
        os.replace(temporary, path)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(temporary)


def keep_rights(path: str, old: os.stat_result, new: int) -> None:
    os.chown(new, old.st_uid, old.st_gid)
    if ACCESS_LIST in xattrs_of(new):
        os.removexattr(new, ACCESS_LIST)
    for name, value in xattrs_of(path).items():
        if not name.startswith("security."):
            os.setxattr(new, name, value)
    os.chmod(new, old.st_mode & 0o777)
