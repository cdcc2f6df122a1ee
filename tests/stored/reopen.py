"""Opens what a release has stored. Arguments: STORY PROGRAM LEVEL NEWEST_LEVEL."""

import json
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

from pykit.namespaces import become_init
from pykit.waiting import STEP_PATIENCE, Failure, eventually, until

from .cluster import DUMP, KEYS, MIRRORS, SERVED, SNAPSHOTS, StoredCluster, ThreeVoters, extract
from .contents import run_mirror, text
from .description import Description, compare, describe, digest
from .keys import check_keys
from .writer import check_synced


def check(cluster: StoredCluster, when: str, description: Description | None = None) -> None:
    """By default, the cluster must show what the release has shown."""
    expected = cluster.expected()
    found = describe(cluster, expected["access_key"])
    compare(f"level {cluster.level}, {when}", description or expected["description"], found)
    cluster.insist("check --deep")


def expect_stored_level(cluster: StoredCluster) -> None:
    cluster.leader()
    until(f"the stored level {cluster.level}", lambda: cluster.current_level() == cluster.level)
    if cluster.level < SERVED:
        until("the advice of the status", lambda: "cluster upgrade" in cluster.attempt("status").stdout)
        cluster.expect_refusal("cluster upgrade", "fs ls /")
        cluster.insist("dump", cluster.state / "before-the-upgrade.dump")


def upgrade(cluster: StoredCluster, newest: int) -> None:
    cluster.insist("cluster upgrade")
    until(f"level {newest}", lambda: cluster.current_level() == newest)
    cluster.wait_for_health()


def change_old_files(cluster: StoredCluster, stored: Description) -> Description:
    """Returns what the cluster must show afterwards."""
    mount = cluster.mount()
    top = mount.path / "early"
    # Snapshots and clones share the blocks that are overwritten, and must stay as they are.
    untouched = ("late", "-objects", "-versions", "/.snapshot", "/home-")
    expected = {name: facts for name, facts in stored.items() if any(part in name for part in untouched)}
    (top / "new").touch()
    writable = [path for path in top.glob("*/file") if not path.parent.name.endswith("-mirrored")]
    for path in [top / "new", top / "small", top / "blocks", *writable, *top.glob("home/changed")]:
        new = text("after the upgrade", 10_000).encode()
        old = path.read_bytes().ljust(100, b"\0")
        with path.open("r+b") as file:
            file.seek(100)
            file.write(new)
        expected[f"/{path.relative_to(mount.path)}"] = {
            "bytes": digest(old[:100] + new + old[100 + len(new) :])
        }
    for path in (top / "many").iterdir():
        path.unlink()
    expected["/early/many"] = {"names": []}
    mount.stop()
    if cluster.level >= SNAPSHOTS:
        cluster.run("trash restore /early/home/trashed")
        expected["/early/home/trashed"] = {"bytes": stored["/early/home/.snapshot/first/trashed"]["bytes"]}
    if cluster.level >= MIRRORS:
        run_mirror(cluster, "run --once", "/early/source")
        expected["/early/source-mirrored/file"] = expected["/early/source/file"]
    return expected


def stopped(cluster: StoredCluster, newest: int) -> None:
    cluster.start_servers()
    expect_stored_level(cluster)
    if cluster.level >= SERVED:
        cluster.wait_for_health()
        check(cluster, "as stored")
    upgrade(cluster, newest)
    check(cluster, "after the upgrade")

    changed = change_old_files(cluster, cluster.expected()["description"])
    cluster.stop_servers()
    cluster.start_servers()
    cluster.wait_for_health()
    check(cluster, "after changes and a restart", changed)


def replayed(cluster: StoredCluster, newest: int) -> None:
    cluster.discard_views()
    cluster.start_servers()
    expect_stored_level(cluster)
    upgrade(cluster, newest)
    check(cluster, "after the replay and the upgrade")


def restored(cluster: StoredCluster, newest: int) -> None:
    cluster.run("dump --verify", cluster.state / DUMP)
    cluster.start_meta(1)
    until(f"a new cluster at level {newest}", lambda: cluster.current_level() == newest)
    cluster.run("restore", cluster.state / DUMP)
    cluster.start_data_servers()
    cluster.wait_for_data_servers()
    check(cluster, "after the restore")
    if cluster.level >= KEYS:
        check_keys(cluster)


def check_killed(cluster: StoredCluster, when: str) -> None:
    mount = cluster.mount()
    check_synced(mount.path, cluster.expected()["synced"])
    mount.stop()
    check(cluster, when)


def expect_one_state(cluster: StoredCluster) -> None:
    def dump_from(address: str) -> Any:
        file = cluster.state / f"{address}.dump"
        return json.loads(cluster.insist("dump --as-it-is --json --from", address, file))

    def hashes_at_one_index() -> set[str] | None:
        # All are asked at once, because background work goes on appending entries.
        with ThreadPoolExecutor() as threads:
            dumps = list(threads.map(dump_from, cluster.addresses))
        if len({dump["index"] for dump in dumps}) > 1:
            return None
        return {dump["state_hash"] for dump in dumps}

    hashes = until("the same log index on all voters", hashes_at_one_index)
    if len(hashes) > 1:
        raise Failure(f"the voters have different states: {hashes}")


def killed(cluster: StoredCluster, newest: int) -> None:
    cluster.start_servers()
    expect_stored_level(cluster)
    expect_one_state(cluster)
    if cluster.level >= SERVED:
        cluster.wait_for_data_servers()
        check_killed(cluster, "as stored")
    upgrade(cluster, newest)
    check_killed(cluster, "after the upgrade")
    expect_one_state(cluster)


def dead_voter(cluster: StoredCluster, newest: int) -> None:
    """meta-2 has no majority until meta-3 has its old snapshot. meta-1 returns with an entry to undo."""
    cluster.start_meta(2)
    cluster.start_meta(3)
    cluster.start_data_servers()
    expect_stored_level(cluster)

    def migrate() -> None:
        # The command may fail at the later levels, which wait for all voters.
        done = cluster.attempt("cluster upgrade")
        if cluster.current_level() < SERVED:
            raise Failure(f"the cluster still migrates: {done.stdout}{done.stderr}")

    eventually(migrate)
    cluster.wait_for_data_servers()
    check_killed(cluster, "without a voter")

    cluster.start_meta(1)
    upgrade(cluster, newest)
    expect_one_state(cluster)


def cut_power_in_upgrade(cluster: StoredCluster, is_time: Callable[[], bool]) -> None:
    command = cluster.start("cluster", "upgrade")
    # The pauses of `until` would let the upgrade finish.
    deadline = time.monotonic() + STEP_PATIENCE
    while not is_time():
        if time.monotonic() > deadline:
            raise Failure("the upgrade has not begun")
        time.sleep(0.001)
    cluster.kill_servers()
    command.discard(signal.SIGKILL)
    cluster.discard_views()
    cluster.start_servers()
    cluster.leader()


def power_cuts(cluster: StoredCluster, newest: int) -> None:
    """The first cut comes with the first write to a log, and the second when the cluster begins to serve."""

    def last_write() -> int:
        return max(path.stat().st_mtime_ns for path in cluster.state.glob("meta-*/log/*.raftlog"))

    cluster.start_servers()
    expect_stored_level(cluster)
    expect_one_state(cluster)
    before = last_write()
    cut_power_in_upgrade(cluster, lambda: last_write() != before)
    cut_power_in_upgrade(cluster, lambda: cluster.current_level() >= SERVED)
    upgrade(cluster, newest)
    check_killed(cluster, "after power cuts")
    expect_one_state(cluster)


STORIES = {story.__name__: story for story in (stopped, replayed, restored, killed, dead_voter, power_cuts)}


def main(name: str, program: Path, level: int, newest: int) -> None:
    become_init("tests/stored/mod.rs")
    story = STORIES[name]
    with tempfile.TemporaryDirectory() as directory:
        state = Path(directory)
        shape = StoredCluster
        if story is restored:
            extract("level", level, state, "--exclude=meta-1")
            extract("dump", level, state)
        elif story in (stopped, replayed):
            extract("level", level, state)
        else:
            extract("voters", level, state)
            shape = ThreeVoters
        with closing(shape(program, state, level)) as cluster:
            story(cluster, newest)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]))
