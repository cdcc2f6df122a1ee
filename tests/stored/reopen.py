"""Opens a stored cluster, upgrades it and writes to it. Arguments: PROGRAM LEVEL NEWEST_LEVEL."""

import json
import shutil
import sys
import tempfile
from contextlib import closing
from pathlib import Path

from pykit.processes import run
from pykit.waiting import Failure, until

from .cluster import SNAPSHOTS, StoredCluster, archive_of
from .contents import text
from .description import Description, compare, describe, digest


def change_old_files(cluster: StoredCluster, stored: Description) -> Description:
    """Returns what the cluster must show afterwards."""
    mount = cluster.mount()
    top = mount.path / "early"
    # Snapshots and clones share the blocks that are overwritten, and must stay as they are.
    untouched = ("late", "-objects", "-versions", "/.snapshot", "/home-")
    expected = {name: facts for name, facts in stored.items() if any(part in name for part in untouched)}
    (top / "new").touch()
    for path in [top / "new", top / "small", top / "blocks", *top.glob("*/file"), *top.glob("home/changed")]:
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
    return expected


def reopen(cluster: StoredCluster, newest: int) -> None:
    run("tar", "--extract", "-f", archive_of(cluster.level), "-C", cluster.state)
    expected = json.loads((cluster.state / "expected.json").read_text())
    stored = expected["description"]

    def check(when: str, description: Description) -> None:
        compare(f"level {cluster.level}, {when}", description, describe(cluster, expected["access_key"]))
        cluster.insist("check --deep")

    cluster.start_servers()
    check("as stored", stored)

    # Without its view, the server reads the old snapshot, and applies the old log.
    cluster.stop_servers()
    (cluster.state / "meta-1/state/view.json").unlink()
    for view in cluster.state.glob("meta-1/state/view-*"):
        shutil.rmtree(view)
    cluster.start_servers()
    if (level := cluster.current_level()) != cluster.level:
        raise Failure(f"the cluster is at level {level} before its upgrade")
    cluster.insist("cluster upgrade")
    until(f"level {newest}", lambda: cluster.current_level() == newest)
    check("after the replay and the upgrade", stored)

    changed = change_old_files(cluster, stored)
    cluster.stop_servers()
    cluster.start_servers()
    check("after changes and a restart", changed)


def main(program: Path, level: int, newest: int) -> None:
    with (
        tempfile.TemporaryDirectory() as state,
        closing(StoredCluster(program, Path(state), level)) as cluster,
    ):
        reopen(cluster, newest)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
