"""Lets a released program store its archives. scripts/helpers/store-cluster makes the namespaces."""

import json
import os
import shutil
import signal
import socket
import sys
import tempfile
import uuid
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

from pykit.namespaces import become_init
from pykit.processes import run
from pykit.waiting import Failure, until

from .cluster import (
    AUDIT,
    DUMP,
    KEYS,
    LOG_REUSE,
    OBJECTS,
    POLICIES,
    VOTERS,
    StoredCluster,
    ThreeVoters,
    archive_of,
    extract,
)
from .contents import text, write_tree
from .description import describe
from .keys import make_keys
from .writer import Writer

STATE = Path("/run/stored")
FREQUENT_SNAPSHOTS = ("limits.snapshot_entries = 100", "limits.keep_entries = 5")


def use_neutral_names() -> None:
    """Servers store paths, host names and the boot id. Those of the maker's machine must not be published."""
    socket.sethostname("host")
    boot_id = Path("/run/boot-id")
    boot_id.write_text(f"{uuid.UUID(int=1)}\n")
    run("mount", "--bind", boot_id, "/proc/sys/kernel/random/boot_id")


def force_snapshot(cluster: StoredCluster, voter: int) -> None:
    def snapshots() -> set[Path]:
        return set(STATE.glob(f"meta-{voter}/state/snapshots/*.snap"))

    before = snapshots()

    def append_entries() -> set[Path]:
        for number in range(10):
            cluster.run(f"cluster label stored-{number}")
        return snapshots() - before

    until("a snapshot", append_entries)


def force_log_reuse(cluster: StoredCluster) -> None:
    """Ends when the log is written to the file of a purged segment, which has version 3."""

    def is_reused() -> bool:
        newest = max(STATE.glob("meta-1/log/*.raftlog"))
        return newest.read_bytes().startswith(b"PMRAFTLG\x03")

    def append_entries() -> bool:
        for _ in range(20):
            os.setxattr(mount.path / "early/empty", "user.filler", text("filler", 60_000).encode())
        return is_reused()

    mount = cluster.mount()
    until("a reused segment", append_entries)
    mount.stop()


def store_stopped(cluster: StoredCluster) -> list[str]:
    """The tree `early` ends up in a Raft snapshot, and the tree `late` in the log behind it."""
    timers = ["timers.rewrite_ms = 200"] if cluster.level >= POLICIES else []
    cluster.start_servers(*timers, *FREQUENT_SNAPSHOTS)
    cluster.wait_for_health()
    until(f"level {cluster.level}", lambda: cluster.current_level() == cluster.level)
    key = cluster.access_key("stored") if cluster.level >= OBJECTS else {}
    write_tree(cluster, "early", key)
    if cluster.level >= LOG_REUSE:
        force_log_reuse(cluster)
    force_snapshot(cluster, 1)
    cluster.stop_servers()
    cluster.start_servers(*timers)
    cluster.wait_for_health()
    if cluster.level >= AUDIT:
        # Beside an auditor, the log has the origin of each update.
        auditor = cluster.start("watch", "/", "--audit-log", STATE / "audit.jsonl")
        until("the auditor", lambda: auditor.pid() and auditor.log.read_text())
    write_tree(cluster, "late", key)
    expected = {"access_key": key, "description": describe(cluster, key)}
    cluster.insist("check --deep")
    cluster.stop_servers()
    return with_directories(cluster, expected)


def store_dump(cluster: StoredCluster) -> list[str]:
    """No data server runs, so no block moves, and the dump fits the blocks of the stopped cluster."""
    extract("level", cluster.level, STATE)
    cluster.start_meta(1)
    cluster.leader()
    if cluster.level >= KEYS:
        make_keys(cluster)
    cluster.insist("dump", STATE / DUMP)
    return [DUMP, "pohmelfs-keys"] if cluster.level >= KEYS else [DUMP]


def store_voters(cluster: StoredCluster) -> list[str]:
    """Each voter needs another way back to the common state:

    meta-1   leads, and is killed last. It has no snapshot, and its log ends with an uncommitted entry.
    meta-2   has all committed entries, but only a snapshot of the early ones.
    meta-3   is killed first. It lacks fsynced writes, and entries that meta-2 has purged.
    """
    cluster.start_meta(1, "timers.rewrite_ms = 200")
    cluster.start_meta(2, "timers.rewrite_ms = 200", *FREQUENT_SNAPSHOTS)
    cluster.start_meta(3, "timers.rewrite_ms = 200")
    cluster.start_data_servers()
    cluster.wait_for_health()
    until(f"level {cluster.level}", lambda: cluster.current_level() == cluster.level)
    cluster.insist("cluster transfer-leader 1")
    key = cluster.access_key("stored")
    write_tree(cluster, "early", key)
    cluster.run("fs mkdir /live")
    description = {name: facts for name, facts in describe(cluster, key).items() if name != "/live"}

    with closing(Writer(cluster)) as writer:
        writer.sync("on-three-voters")
        cluster.metas[3].stop(signal.SIGKILL)
        writer.sync("in-the-snapshot")
        force_snapshot(cluster, 2)
        writer.sync("in-the-log")
        writer.leave_unsynced()
        kill_the_majority(cluster, writer)
    expected = {"access_key": key, "description": description, "synced": writer.synced}
    return with_directories(cluster, expected)


def kill_the_majority(cluster: StoredCluster, writer: Writer) -> None:
    def has_uncommitted_entry() -> bool:
        leader = cluster.status()["meta"][0]
        return bool(leader["last_log"] > leader["applied"])

    if cluster.leader() != 1:
        raise Failure("another voter has become the leader: try again")
    cluster.metas[2].stop(signal.SIGKILL)
    writer.begin_change()
    until("an uncommitted entry", has_uncommitted_entry)
    cluster.kill_servers()


def with_directories(cluster: StoredCluster, expected: dict[str, Any]) -> list[str]:
    (STATE / "expected.json").write_text(json.dumps(expected, indent=1, sort_keys=True))
    servers = (*cluster.metas.values(), *cluster.datas.values())
    return ["expected.json", *(server.name for server in servers)]


def store(program: Path, level: int, kind: str, fill: Callable[[StoredCluster], list[str]]) -> None:
    """`fill` returns the names of the files for the archive."""
    archive = archive_of(kind, level)
    if archive.exists():
        print(f"{archive} exists, and what a release has stored never changes")
        return
    shape = ThreeVoters if kind == "voters" else StoredCluster
    with tempfile.TemporaryDirectory() as directory:
        run("mount", "--bind", directory, STATE)
        with closing(shape(Path(shutil.copy(program, STATE / "pohmelfs")), STATE, level)) as cluster:
            names = fill(cluster)
        flags = ("--create", "--xz", "--sparse", "--numeric-owner", "--sort=name")
        run("tar", *flags, "-f", archive, "-C", STATE, *names)
        run("umount", "--lazy", STATE)
    print(f"{archive} has {archive.stat().st_size} bytes")


def main(program: Path, level: int) -> None:
    become_init("scripts/helpers/store-cluster")
    os.umask(0o022)
    use_neutral_names()
    STATE.mkdir()
    store(program, level, "level", store_stopped)
    store(program, level, "dump", store_dump)
    if level >= VOTERS:
        store(program, level, "voters", store_voters)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
