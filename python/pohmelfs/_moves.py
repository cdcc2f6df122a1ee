"""Plans the renames of a ``mv`` of several paths, so that no rename undoes another."""

from __future__ import annotations

import posixpath
from collections import Counter
from pathlib import PurePosixPath

Moves = list[tuple[str, str]]


def is_below(path: str, trees: set[str]) -> bool:
    return any(str(parent) in trees for parent in PurePosixPath(path).parents)


def moves_into(directory: str, sources: set[str]) -> Moves:
    """Plans the moves of ``sources`` into ``directory``.

    A source inside another source gets no move of its own, because it moves with that tree. If ``directory``
    is one of the sources, it is not moved.
    """
    tops = sorted(each for each in sources if each != directory and not is_below(each, sources))
    return [(each, posixpath.join(directory, posixpath.basename(each))) for each in tops]


def check_moves(moves: Moves) -> None:
    """Refuses moves whose result would depend on their order."""
    counts = Counter(path for move in moves for path in set(move))
    paths = set(counts)
    for path, count in counts.items():
        if count > 1:
            raise ValueError(f"{path} is the source or target of several moves: give each its own path")
        if is_below(path, paths):
            raise ValueError(f"{path} is inside another source or target: nothing was moved")
