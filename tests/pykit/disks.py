"""The space that servers take on their disks."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

MIB = 1 << 20


def sizes_below(root: Path) -> Iterator[tuple[str, float]]:
    """The path below `root` and the allocated MiB of each file."""
    for parent, _, names in os.walk(root):
        for name in names:
            path = f"{parent}/{name}"
            # The server may have deleted the file since the listing.
            with contextlib.suppress(FileNotFoundError):
                yield path.removeprefix(str(root)), os.stat(path).st_blocks * 512 / MIB
