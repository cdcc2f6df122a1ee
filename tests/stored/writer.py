"""A mount that is writing below /live when its cluster dies, and the check of what it has fsynced."""

import contextlib
import fcntl
import json
import os
import signal
from pathlib import Path

from pykit.processes import Process
from pykit.waiting import Failure

from .cluster import StoredCluster
from .contents import text
from .description import digest

Synced = dict[str, tuple[int, str]]
"""The length and the digest of the bytes with which each file must begin."""

# The log has the bytes of the smaller write, and a block those of the larger one.
SIZES = (2000, 150_000)


class Writer:
    """Its files stay open and locked until `close` kills the mount."""

    def __init__(self, cluster: StoredCluster) -> None:
        self.synced: Synced = {}
        self._cluster = cluster
        self._mount = cluster.mount("writeback")
        self._descriptors: list[int] = []
        self._change = Process(
            cluster.log("change"), "mkdir", self._mount.path / "live/in-the-log/uncommitted"
        )

    def close(self) -> None:
        self._mount.crash()
        self._change.discard(signal.SIGKILL)
        for descriptor in self._descriptors:
            # The mount is dead, so the flush fails.
            with contextlib.suppress(OSError):
                os.close(descriptor)

    def sync(self, name: str) -> None:
        """Writes files in a delegated directory, and files of another client, which it must claim."""
        (self._mount.path / f"live/{name}").mkdir()
        for size in SIZES:
            self._cluster.run(f"fs put - /live/{name}-{size}")
            self._write_synced(f"live/{name}-{size}", size)
        for size in SIZES:
            self._write_synced(f"live/{name}/{size}", size)

    def _write_synced(self, path: str, size: int) -> None:
        descriptor = os.open(self._mount.path / path, os.O_WRONLY | os.O_CREAT, 0o644)
        self._descriptors.append(descriptor)
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        data = text(path, size).encode()
        os.write(descriptor, data)
        os.fsync(descriptor)
        self.synced[path] = (size, digest(data))

    def leave_unsynced(self) -> None:
        for descriptor in self._descriptors:
            os.write(descriptor, b"unsynced\n")
        stats = json.loads(self._cluster.run("stats --json", self._mount.path))
        if not (stats["claims"] and stats["owned_inodes"]):
            raise Failure(f"the mount lacks a claim or a delegation: {stats}")

    def begin_change(self) -> None:
        """Returns at once, because the cluster may have no majority."""
        self._change.start()


def check_synced(root: Path, synced: Synced) -> None:
    """Also takes over each file, which the dead mount's locks, claims and delegations must not prevent."""
    for path, (size, expected) in synced.items():
        with (root / path).open("r+b") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            if digest(file.read(size)) != expected:
                raise Failure(f"/{path} has lost fsynced bytes")
            file.write(b"taken over\n")
            file.flush()
            os.fsync(file)
