"""Compares a copy with its source: names, contents, modes, owners, link counts and times."""

from pathlib import Path

from mirror.sides import fingerprint

from pykit.waiting import Failure


def compare(source: Path, copy: Path) -> int:
    """Returns the number of names."""
    ours, theirs = fingerprint(source), fingerprint(copy)
    if not ours:
        raise Failure(f"{source} is empty")
    if differing := sorted(name for name in ours | theirs if ours.get(name) != theirs.get(name)):
        name = differing[0]
        example = f"{name}: {theirs.get(name)} instead of {ours.get(name)}"
        raise Failure(f"{copy} differs from {source} in {len(differing)} names, such as {example}")
    return len(ours)
