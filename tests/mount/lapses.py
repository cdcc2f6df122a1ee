"""Changes files under a lock, loses the lock to another mount, and takes it again.

Arguments: a new directory, its path on the other mount, the first mount's process, and how to lock again.
Some changes may arrive before the mount stops. So the truth is what the other mount sees under its lock.
"""

import contextlib
import errno
import fcntl
import itertools
import mmap
import os
import signal
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE, THERE, MOUNT, WAY = Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]), sys.argv[4]
OLD = b"o" * 32
faults: list[str] = []


def expect(what: str, found: object, wanted: object) -> None:
    if found != wanted:
        faults.append(f"{WAY}: {what}: {found!r}, not {wanted!r}")


@contextlib.contextmanager
def may_report_loss() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno != errno.EIO:
            raise


def shown(mapping: mmap.mmap) -> bytes | None:
    """None where a load would raise SIGBUS."""
    ends = os.pipe()
    try:
        return os.read(ends[0], os.write(ends[1], mapping))
    except OSError as error:
        if error.errno != errno.EFAULT:
            raise
        return None
    finally:
        for end in ends:
            os.close(end)


class Case:
    """A file, one kind of change, and the descriptors that stay open."""

    def __init__(self, kind: str, use: str, rival: str) -> None:
        self.kind, self.use, self.rival, self.name = kind, use, rival, f"{kind}-{use}-{rival}"
        self.path = HERE / self.name
        self.path.write_bytes(OLD)
        # An old file is read from the page cache, if the mount has that option.
        os.utime(self.path, (1, 1))
        self.reader = os.open(self.path, os.O_RDONLY)
        self.writer = os.open(self.path, os.O_WRONLY | (os.O_APPEND if kind == "append" else 0))
        self.mapping = None
        if use == "shared":
            self.mapping = mmap.mmap(os.open(self.path, os.O_RDWR), len(OLD))
        elif use == "viewed":
            self.mapping = mmap.mmap(self.reader, len(OLD), prot=mmap.PROT_READ)

    def change(self) -> None:
        if self.kind == "truncate":
            os.ftruncate(self.writer, 8)
        elif self.kind != "store":
            os.pwrite(self.writer, b"FENCED", 30 if self.kind == "extend" else 0)
        if self.use == "closed":
            os.close(self.writer)
        os.pread(self.reader, 99, 0)
        if self.mapping:
            self.mapping.read_byte()
            if self.kind in ("store", "both"):
                self.mapping[8:14] = b"STORED"

    def meanwhile(self) -> None:
        path = THERE / self.name
        if self.rival == "writes":
            path.write_bytes(b"r" * 33)
        self.truth, self.stat = path.read_bytes(), path.stat()

    def check_mapping(self) -> None:
        # A lock on another file need not make a mapping show the rival's bytes.
        if not self.mapping or self.rival != "reads":
            return
        found = shown(self.mapping)
        if found is None:
            expect(f"{self.name}: a page is lost after a store", self.kind in ("store", "both"), True)
        else:
            expect(f"{self.name}: mapping", found[: len(self.truth)], self.truth[: len(OLD)])

    def learn_of_loss(self) -> None:
        if self.mapping and self.use == "shared":
            with may_report_loss():
                self.mapping.flush()

    def check_calls(self) -> None:
        stat, size = os.fstat(self.reader), len(self.truth)
        expect(f"{self.name}: fstat", (stat.st_size, stat.st_mtime_ns), (size, self.stat.st_mtime_ns))
        expect(f"{self.name}: read", os.pread(self.reader, 99, 0), self.truth)
        for whence in (os.SEEK_END, os.SEEK_HOLE):
            expect(f"{self.name}: seek", os.lseek(self.reader, 0, whence), size)
        with (HERE / "copy").open("w+b") as copy:
            os.copy_file_range(self.reader, copy.fileno(), 99, 0, 0)
            expect(f"{self.name}: copy", copy.read(), self.truth)
        expect(f"{self.name}: reopened", self.path.read_bytes(), self.truth)

    def check_new_writes(self) -> None:
        wanted = bytearray(self.truth)
        if self.use == "closed":
            self.writer = os.open(self.path, os.O_WRONLY | (os.O_APPEND if self.kind == "append" else 0))
        else:
            with may_report_loss():
                os.fsync(self.writer)
        if self.mapping and self.use == "shared":
            self.learn_of_loss()
            self.mapping[7:8] = wanted[7:8] = b"!"
            self.mapping.flush()
        os.pwrite(self.writer, b"new", len(wanted))
        os.close(self.writer)
        expect(f"{self.name}: new writes", (THERE / self.name).read_bytes(), bytes(wanted) + b"new")


def named(root: Path) -> tuple[dict[str, bytes], list[str]]:
    paths = [root / name for name in ("created", "removed", "source", "target")]
    listed = sorted(name for name in os.listdir(root) if ".conflict-" not in name)
    return {path.name: path.read_bytes() for path in paths if path.exists()}, listed


def main() -> None:
    HERE.mkdir()
    kinds, rivals = ("overwrite", "extend", "append", "truncate"), ("reads", "writes")
    cases = [Case(*case) for case in itertools.product(("store", "both"), ("shared",), rivals)]
    uses = (("kept", "writes"), ("closed", "reads"), ("viewed", "reads"))
    cases += [Case(kind, *use) for kind in kinds for use in uses]
    cases.append(Case("overwrite", "shared", "reads"))
    locked = Case("both", "shared", "locks")
    locked.rival = "reads"
    cases.insert(0, locked)
    for name in ("removed", "source", "target"):
        (HERE / name).write_text(name)
    lock = os.open(locked.path, os.O_RDWR)
    fcntl.flock(lock, fcntl.LOCK_EX)
    # Only the last changes are still in the write-back log when the mount stops.
    last = {"close": "append-kept", "early-unlock": "overwrite-closed"}.get(WAY, "truncate-viewed")
    for case in cases:
        if not case.name.startswith(last):
            case.change()
    (HERE / "created").write_text("FENCED")
    (HERE / "removed").unlink()
    (HERE / "source").rename(HERE / "target")
    for case in cases:
        if case.name.startswith(last):
            case.change()
    with ThreadPoolExecutor() as pool:
        os.kill(MOUNT, signal.SIGSTOP)
        try:
            with (THERE / locked.name).open() as rival:
                fcntl.flock(rival, fcntl.LOCK_EX)
                # The mount gets this call before it knows of the loss.
                if WAY.startswith("early"):
                    pool.submit(fcntl.flock, lock, fcntl.LOCK_EX if WAY == "early-lock" else fcntl.LOCK_UN)
                for case in cases:
                    case.meanwhile()
                names = named(THERE)
        finally:
            os.kill(MOUNT, signal.SIGCONT)
    if not WAY.startswith("early"):
        with may_report_loss():
            for _ in range(600):
                os.utime(HERE)
                time.sleep(0.1)
            sys.exit(f"{WAY}: the holder is not fenced")
    if WAY == "unlock":
        fcntl.flock(lock, fcntl.LOCK_UN)
    elif WAY == "close":
        with may_report_loss():
            os.close(lock)
        lock = os.open(locked.path, os.O_RDWR)
    fcntl.flock(lock, fcntl.LOCK_EX)
    for case in cases:
        case.check_mapping()
    with may_report_loss():
        os.fsync(lock)
    for case in cases:
        case.learn_of_loss()
    expect("names", named(HERE), names)
    for check, case in itertools.product((Case.check_calls, Case.check_new_writes), cases):
        try:
            check(case)
        except OSError as error:
            expect(f"{case.name}: {check.__name__}", error, None)
    sys.exit("\n".join(faults) or None)


main()
