"""A user of one mount, whose files come and go at a steady total.

Names, directories and owners are never used again, so that anything kept for them shows as growth.
Holds: between two steps, `User.files` has exactly what is fsynced. No call may fail, even during a fault.
"""

import errno
import fcntl
import itertools
import os
import random
import shutil
import time
from collections import deque
from pathlib import Path

from pykit.bridged import BridgedCluster, MachineMount
from pykit.waiting import Failure

from . import files
from .audit import Audit
from .timeline import Timeline

KIB = 1024
AREAS = ("home", "projects", "archive")
SIZES = [100] * 10 + [3 * KIB] * 20 + [20 * KIB] * 15 + [150 * KIB] * 6 + [600 * KIB]
"""The files of a user in each area: inline, packed, journalled, coded, and of several blocks."""
QUOTA_FILES = 4
QUOTA_FILE_SIZE = 16 * KIB
STEPS_PER_SECOND = 2


class User:
    def __init__(
        self, cluster: BridgedCluster, mount: MachineMount, timeline: Timeline, audit: Audit, seed: int
    ) -> None:
        self.cluster, self.mount, self.timeline, self.audit = cluster, mount, timeline, audit
        self.root = mount.path / "site"
        self.random = random.Random(f"{seed} {mount.name}")
        self.serials = itertools.count()
        self.files: dict[Path, bytes] = {}
        self.heirlooms: set[Path] = set()
        self.latencies: deque[float] = deque()

    def move_in(self) -> None:
        for area, size in itertools.product(AREAS, SIZES):
            self._create(area, size)
        # These files are only read, so they go through all repairs and compactions of the year.
        self.heirlooms = set(list(self.files)[::7])

    def step(self) -> None:
        weights = {
            self.replace: 45,
            self.overwrite: 15,
            self.truncate_and_append: 8,
            self.move: 10,
            self.read: 15,
            self.build: 5,
            self.commit: 5,
            self.restore_from_trash: 1,
            self.fill_quota: 1,
        }
        [action] = self.random.choices(list(weights), list(weights.values()))
        with self.mount.in_use:
            action()
        self.timeline.count(action.__name__)

    def replace(self) -> None:
        """Reads a file after its removal, and makes another one."""
        path = self._pick()
        data = self.files.pop(path)
        with (self.root / path).open("rb") as file:
            (self.root / path).unlink()
            files.compare(self.root / path, file.read(), data)
        self._announce("removed", path)
        self._leave(path.parent)
        self._create(path.parts[0], len(data))

    def overwrite(self) -> None:
        path = self._pick()
        old = self.files[path]
        at = self.random.randrange(len(old))
        patch = self.random.randbytes(min(len(old) - at, 8 * KIB))
        with (self.root / path).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            files.write(self.root / path, patch, at)
        self.files[path] = old[:at] + patch + old[at + len(patch) :]

    def commit(self) -> None:
        """Locks, writes and syncs like a database, so that the mount claims the locks and writes inline."""
        path = self._pick()
        data = bytearray(self.files[path])
        with (self.root / path).open("r+b") as file:
            for how in (fcntl.LOCK_EX, fcntl.LOCK_UN) * 12:
                fcntl.lockf(file, how)
            for _ in range(12):
                at = self.random.randrange(len(data))
                patch = self.random.randbytes(min(len(data) - at, KIB))
                fcntl.lockf(file, fcntl.LOCK_EX)
                file.seek(at)
                file.write(patch)
                file.flush()
                os.fsync(file)
                fcntl.lockf(file, fcntl.LOCK_UN)
                data[at : at + len(patch)] = patch
        self.files[path] = bytes(data)

    def truncate_and_append(self) -> None:
        path = self._pick()
        old = self.files[path]
        at = self.random.randrange(len(old))
        tail = self.random.randbytes(len(old) - at)
        os.truncate(self.root / path, at)
        files.write(self.root / path, tail, at)
        self.files[path] = old[:at] + tail

    def move(self) -> None:
        """Gives a file another name, owner and extended attribute."""
        old = self._pick()
        new = self._new_path(old.parts[0])
        if self.random.random() < 0.5:
            os.rename(self.root / old, self.root / new)
            self._announce("renamed", new)
        else:
            os.link(self.root / old, self.root / new)
            os.unlink(self.root / old)
            self._announce("created", new)
            self._announce("removed", old)
        owner = 1000 + next(self.serials)
        os.chown(self.root / new, owner, owner)
        os.setxattr(self.root / new, "user.origin", bytes(old))
        files.sync(self.root / new.parent)
        self._leave(old.parent)
        self.files[new] = self.files.pop(old)

    def read(self) -> None:
        self._verify(self.random.choice(list(self.files)))

    def build(self) -> None:
        """Makes a tree of short-lived files, as a compiler does."""
        tree = self.mount.path / "scratch" / f"{self.mount.name}-{next(self.serials)}"
        tree.mkdir()
        for number in range(20):
            (tree / f"{number}.o").write_bytes(self.random.randbytes(200))
        (tree / "latest").symlink_to("0.o")
        shutil.rmtree(tree)
        self.timeline.count("files made", 21)

    def restore_from_trash(self) -> None:
        path = self._pick()
        (self.root / path).unlink()
        files.sync(self.root / path.parent)
        self.cluster.insist(f"trash restore /site/{path}")
        self._announce("removed", path)
        self._announce("created", path)
        self._verify(path)

    def fill_quota(self) -> None:
        """A quota whose count drifts with time takes too few files, or too many."""
        directory = self.mount.path / f"quota-{self.mount.name}"
        for number in range(QUOTA_FILES):
            files.write(directory / str(number), bytes(QUOTA_FILE_SIZE))
        try:
            files.write(directory / "surplus", bytes(QUOTA_FILE_SIZE))
        except OSError as error:
            if error.errno != errno.EDQUOT:
                raise
        else:
            raise Failure(f"{directory} has exceeded its quota")
        for path in directory.iterdir():
            path.unlink()
        files.sync(directory)

    def _pick(self) -> Path:
        """Chooses a file to change, and first compares it, so that no byte goes unchecked."""
        path = self.random.choice([path for path in self.files if path not in self.heirlooms])
        self._verify(path)
        return path

    def _verify(self, path: Path) -> None:
        """Reads through the other mount if that is free, because the writer's may have a cached copy."""
        mounts = sorted(self.cluster.mounts, key=lambda mount: mount is self.mount)
        mount = next(mount for mount in mounts if mount.in_use.acquire(blocking=False))
        try:
            there = mount.path / "site" / path
            files.compare(there, there.read_bytes(), self.files[path])
        finally:
            mount.in_use.release()
        self.timeline.count("bytes compared", len(self.files[path]))

    def _new_path(self, area: str) -> Path:
        serial = next(self.serials)
        directory = Path(area, f"{self.mount.name}-{serial // 50}")
        if not (self.root / directory).exists():
            (self.root / directory).mkdir()
            files.sync(self.root / area)
        return directory / str(serial)

    def _create(self, area: str, size: int) -> None:
        path, data = self._new_path(area), self.random.randbytes(size)
        began = time.monotonic()
        files.write(self.root / path, data)
        files.sync(self.root / path.parent)
        self.latencies.append(time.monotonic() - began)
        self.files[path] = data
        self._announce("created", path)
        self.timeline.count("files made")

    def _announce(self, kind: str, path: Path) -> None:
        self.audit.expect(kind, f"/site/{path}")

    def _leave(self, directory: Path) -> None:
        """Makes a removal durable, and removes the directory after its last file."""
        files.sync(self.root / directory)
        if not os.listdir(self.root / directory):
            (self.root / directory).rmdir()
            files.sync(self.root / directory.parent)
