"""What the administrator does: policies, snapshots and backups, and at the end the removal of everything."""

import shutil
from contextlib import ExitStack
from pathlib import Path

from pykit.bridged import BridgedCluster
from pykit.waiting import eventually

from . import files, trees
from .load import AREAS, QUOTA_FILE_SIZE, QUOTA_FILES, User
from .timeline import DAY, Timeline

RULES = (
    f"policy set --pack-after {DAY}s",
    "policy set /site --block-size 256KiB",
    f"policy set /site/projects --tier fast --cold-after {4 * DAY}s",
    f"policy set /site/archive --erasure 2+1 --cold-after {2 * DAY}s",
    "quota set /site --bytes 1G --inodes 100k",
    f"trash set /site --keep {6 * DAY}s",
    f"snapshot schedule /site/home --every {DAY}s --keep 7",
)
LAPSED_DAYS = 7
"""A client whose session stays lapsed for so long is dead. A mount that was cut off returns sooner."""


class Admin:
    def __init__(self, cluster: BridgedCluster, users: list[User], timeline: Timeline) -> None:
        self.cluster, self.users, self.timeline = cluster, users, timeline
        self.root = cluster.mounts[0].path
        self.backups = cluster.state / "backups"
        self.snapshot: tuple[str, dict[Path, bytes]] | None = None
        self.lapsed_since: dict[int, float] = {}

    def set_up(self) -> None:
        quotas = [f"quota-{mount.name}" for mount in self.cluster.mounts]
        for directory in ["scratch", "site", *(f"site/{area}" for area in AREAS), *quotas]:
            (self.root / directory).mkdir()
        for rule in RULES:
            self.cluster.insist(rule)
        for directory in quotas:
            self.cluster.insist(f"quota set /{directory} --bytes {QUOTA_FILES * QUOTA_FILE_SIZE}")

    def back_up(self) -> None:
        self.cluster.insist("backup /site --keep-last 2 --full-every 5 --to", self.backups)
        self.timeline.count("backups")

    def evict_lapsed(self) -> None:
        """A lapsed session keeps removed files for 24 hours, and no setting shortens that time."""
        today = self.timeline.day()
        clients = self.cluster.rows("clients")[0]["clients"]
        lapsed = [client["id"] for client in clients if client["state"] == "lapsed"]
        self.lapsed_since = {client: self.lapsed_since.get(client, today) for client in lapsed}
        for client, since in self.lapsed_since.items():
            if today - since >= LAPSED_DAYS:
                self.cluster.insist(f"clients evict {client}")
                self.timeline.count("lapsed sessions evicted")

    def rotate_snapshot(self) -> None:
        """Compares the last snapshot with the files of its time, and takes the next one."""
        if self.snapshot:
            name, expected = self.snapshot
            self._compare(self.root / "site/.snapshot" / name, expected)
            eventually(lambda: self._remove_snapshots("compared-"))
            self.timeline.count("snapshots compared")
        with ExitStack() as paused:
            for mount in self.cluster.mounts:
                paused.enter_context(mount.in_use)
            self.snapshot = eventually(self._take_snapshot), self._fsynced()

    def verify(self) -> None:
        """Compares all files in an old mount, in a new one and in a restored backup; checks all replicas."""
        self.cluster.mounts[1].crash()
        self.cluster.mounts[1].start()
        for mount in self.cluster.mounts:
            self._compare(mount.path / "site", self._fsynced())
        self.back_up()
        chain = max(self.backups.glob("*.stream")).name.split("-")[0]
        restored = self.cluster.state / "restored"
        self.cluster.run("receive --unpack", restored, *sorted(self.backups.glob(f"{chain}-*.stream")))
        self._compare(restored, self._fsynced())
        self.timeline.count("names equal in the restored backup", trees.compare(self.root / "site", restored))
        eventually(self.cluster.expect_health)
        self.cluster.run("check --deep")

    def remove_everything(self) -> None:
        """The trash is left to expire by itself."""
        self.cluster.run("snapshot schedule /site/home --off")
        self._remove_snapshots("")
        for directory in self.root.iterdir():
            shutil.rmtree(directory)

    def _take_snapshot(self) -> str:
        name = f"compared-{self.timeline.day():.1f}"
        self.cluster.run("snapshot create /site", name)
        return name

    def _remove_snapshots(self, prefix: str) -> None:
        for row in self.cluster.rows("snapshot ls"):
            if row["name"].startswith(prefix):
                self.cluster.run("snapshot rm --force", f"{row['path']}@{row['name']}")

    def _fsynced(self) -> dict[Path, bytes]:
        return {path: data for user in self.users for path, data in user.files.items()}

    def _compare(self, root: Path, expected: dict[Path, bytes]) -> None:
        self.timeline.count("bytes compared", files.compare_tree(root, expected))
