"""Fills a mount's tables of recent files before the load begins.

A mount remembers the last 65,536 inodes that it has shown to its kernel, and fewer of the names that it has
made and of the inodes that it has let go. No setting lowers these limits. The load would take hours to reach
them, so the tables would look like leaks.
"""

from pathlib import Path

from pykit.bridged import BridgedCluster

SHOWN_MAX = 65_536
"""`INODES_MAX` in src/client/coherence/leases/kernel_ttl.rs."""
MADE_MAX = 32_768
"""Twice `ENTRIES_MIN` in src/mount/fs/trash_removers.rs."""
BATCH = 1024
"""Few files exist at once, so that the tables of present files stay as small as under the load."""


def fill_tables(cluster: BridgedCluster) -> None:
    veteran, other = (mount.path for mount in cluster.mounts)
    _pass_through(other, veteran, SHOWN_MAX)
    _pass_through(veteran, other, MADE_MAX)


def _pass_through(maker: Path, remover: Path, file_count: int) -> None:
    """One mount makes empty files. The other looks at each, and removes it."""
    for batch in range(file_count // BATCH):
        directory = f"crowd-{batch}"
        (maker / directory).mkdir()
        for number in range(BATCH):
            (maker / directory / str(number)).touch()
        paths = [path for path in (remover / directory).iterdir() if path.is_file()]
        for path in paths:
            path.unlink()
        (remover / directory).rmdir()
