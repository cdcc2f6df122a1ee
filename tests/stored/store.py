"""Lets a released program store a cluster. scripts/helpers/store-cluster makes the namespaces."""

import json
import os
import shutil
import socket
import sys
import tempfile
import uuid
from contextlib import closing
from pathlib import Path

from pykit.namespaces import become_init
from pykit.processes import run
from pykit.waiting import until

from .cluster import AUDIT, OBJECTS, POLICIES, StoredCluster, archive_of
from .contents import write_tree
from .description import describe

STATE = Path("/run/stored")


def use_neutral_names(directory: str) -> None:
    """Servers store paths, host names and the boot id. Those of the maker's machine must not be published."""
    STATE.mkdir()
    run("mount", "--bind", directory, STATE)
    socket.sethostname("host")
    (STATE / "boot-id").write_text(f"{uuid.UUID(int=1)}\n")
    run("mount", "--bind", STATE / "boot-id", "/proc/sys/kernel/random/boot_id")


def force_snapshot(cluster: StoredCluster) -> None:
    def snapshots() -> set[Path]:
        return set(STATE.glob("meta-1/state/snapshots/*.snap"))

    before = snapshots()

    def append_entries() -> set[Path]:
        for number in range(10):
            cluster.run(f"cluster label stored-{number}")
        return snapshots() - before

    until("a snapshot", append_entries)


def fill(cluster: StoredCluster) -> None:
    """The tree `early` ends up in a Raft snapshot, and the tree `late` in the log behind it."""
    timers = ["timers.rewrite_ms = 200"] if cluster.level >= POLICIES else []
    cluster.start_servers(*timers, "limits.snapshot_entries = 100", "limits.keep_entries = 5")
    until(f"level {cluster.level}", lambda: cluster.current_level() == cluster.level)
    key = cluster.access_key("stored") if cluster.level >= OBJECTS else {}
    write_tree(cluster, "early", key)
    force_snapshot(cluster)
    cluster.stop_servers()
    cluster.start_servers(*timers)
    if cluster.level >= AUDIT:
        # Beside an auditor, the log has the origin of each update.
        auditor = cluster.start("watch", "/", "--audit-log", STATE / "audit.jsonl")
        until("the auditor", lambda: auditor.pid() and auditor.log.read_text())
    write_tree(cluster, "late", key)
    expected = {"access_key": key, "description": describe(cluster, key)}
    (STATE / "expected.json").write_text(json.dumps(expected, indent=1, sort_keys=True))
    cluster.insist("check --deep")
    cluster.stop_servers()


def main(program: Path, level: int) -> None:
    become_init("scripts/helpers/store-cluster")
    archive = archive_of(level)
    if archive.exists():
        sys.exit(f"{archive} exists, and what a release has stored never changes.")
    os.umask(0o022)
    with tempfile.TemporaryDirectory() as directory:
        use_neutral_names(directory)
        with closing(StoredCluster(Path(shutil.copy(program, STATE / "pohmelfs")), STATE, level)) as cluster:
            fill(cluster)
        names = ["expected.json", "meta-1", *(f"data-{number}" for number in cluster.datas)]
        run(
            "tar",
            "--create",
            "--xz",
            "--sparse",
            "--numeric-owner",
            "--sort=name",
            "-f",
            archive,
            "-C",
            STATE,
            *names,
        )
    print(f"{archive} has {archive.stat().st_size} bytes")


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
