"""Durable changes of files, and comparisons with what was fsynced."""

import os
from collections.abc import Mapping
from pathlib import Path

from pykit.waiting import Failure


def write(path: Path, data: bytes, offset: int = 0) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o644), "wb") as file:
        file.seek(offset)
        file.write(data)
        file.flush()
        os.fsync(file)


def sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def compare(path: Path, found: bytes, expected: bytes) -> None:
    if found != expected:
        common = min(len(found), len(expected))
        at = next((at for at in range(common) if found[at] != expected[at]), common)
        raise Failure(f"{path} differs at byte {at}; it has {len(found)} bytes, {len(expected)} were fsynced")


def compare_tree(root: Path, expected: Mapping[Path, bytes]) -> int:
    """Demands exactly the expected files below `root`, and returns the number of their bytes."""
    found = {Path(parent, name).relative_to(root) for parent, _, names in os.walk(root) for name in names}
    for what, paths in (("lacks", expected.keys() - found), ("has unexpected", found - expected.keys())):
        if paths:
            raise Failure(f"{root} {what} files: {len(paths)}, such as {min(paths)}")
    for path, data in expected.items():
        compare(root / path, (root / path).read_bytes(), data)
    return sum(map(len, expected.values()))
