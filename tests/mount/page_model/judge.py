"""What a call may return.

A call sees each change that returned before it began. Each byte, the length and the name may also come from
any change that overlaps the call. Nothing else is right, so zeros are right only in a hole.
"""

from dataclasses import dataclass
from itertools import pairwise

from .history import NAMES, NO_FILE, PAGE, Change, File, History, Kind

STALE_BYTES = "stale bytes"
UNDONE_BYTES = "undone bytes"
FOREIGN_BYTES = "foreign bytes"
ZEROS = "zeros"
CUT_ZEROS = "zeros behind a truncation"
HALF_APPEND = "part of an append"
"""Local filesystems show this and `CUT_ZEROS` too, but a mount promises more."""
STALE_LENGTH = "stale length"
OLD_END = "ends before another's growth"
"""The kernel's size has yet to rise. Only some calls make the kernel ask for it."""
FOREIGN_LENGTH = "foreign length"
CUT_SHORT = "cut at a page"
WRONG_NAME = "wrong name"
SIGBUS = "SIGBUS"


@dataclass
class Finding:
    rule: str
    details: str
    missed: Change | None = None
    """The change whose bytes the call lacked, from `position` on."""
    position: int = 0


class Window:
    """The states of a range of a file during one call. Make it before the call, and `close` it after."""

    def __init__(self, history: History, mount: int, inode: int, start: int, end: int) -> None:
        history.replay()
        self._history = history
        self._mount = mount
        self._inode = inode
        self._file: File = history.files[inode]
        self.start = start
        self.end = end
        self._before = bytes(self._file.content[start:end])
        self._len_before = len(self._file.content)
        self._overlapping = history.running.copy()

    def close(self) -> None:
        changes = self._overlapping + self._history.replay()
        self._overlapping = [c for c in changes if c.inode == self._inode and c.kind != Kind.RENAME]

    def _lengths(self) -> set[int]:
        lengths = {self._len_before}
        for change in self._overlapping:
            if change.new_len != change.old_len:
                lengths.add(change.new_len)
            # The kernel splits a write through the page cache at pages.
            if change.kind == Kind.WRITE and change.new_len > change.old_len:
                lengths.update(range(_next_page(max(change.start, change.old_len)), change.end, PAGE))
        return lengths

    def judge_length(self, length: int) -> Finding | None:
        if length in self._lengths():
            return None
        is_stale = any(change.old_len == length for change in self._past()[:100])
        return self._wrong_length(length, is_stale)

    def judge_read(self, data: bytes) -> Finding | None:
        if data == self._before:
            return None
        return self._judge_bytes(data, []) or self._judge_end(self.start + len(data))

    def judge_load(self, data: bytes | None) -> Finding | None:
        """`None` stands for SIGBUS. A mapping has zeros from the end of the file to the end of that page."""
        if data == self._before:
            return None
        shortest = min(self._lengths())
        if data is not None:
            return self._judge_bytes(data, [(shortest, bytes(max(self.end - shortest, 0)))])
        if shortest <= (self.end - 1) // PAGE * PAGE:
            return None
        rule = rule_of_sigbus(self._file, self.end, self._mount)
        return Finding(rule, self.story(f"the file had {shortest} bytes or more"))

    def _judge_end(self, end: int) -> Finding | None:
        def end_at(length: int) -> int:
            return min(max(length, self.start), self.end)

        lengths = self._lengths()
        if any(end_at(length) == end for length in lengths):
            return None
        # The kernel looks at the length anew for each batch of pages, on a local disk too.
        if end % PAGE == 0 and min(lengths) < end < max(lengths):
            shrinks = any(change.new_len < min(change.old_len, end) for change in self._overlapping)
            if shrinks:
                return Finding(CUT_SHORT, "")
        if self._file.has_grown_past(end, self._mount):
            return Finding(OLD_END, self.story(f"it ends at {end}"))
        is_stale = any(end_at(change.old_len) == end for change in self._past()[:100])
        return self._wrong_length(end, is_stale)

    def _wrong_length(self, end: int, is_stale: bool) -> Finding:
        resizes = [change for change in self._past() if change.old_len != change.new_len]
        said = f"it ends at {end}, but the file had {sorted(self._lengths())}"
        rule = STALE_LENGTH if is_stale else FOREIGN_LENGTH
        if end % PAGE == 0 and any(
            c.kind == Kind.APPEND and c.start < end < c.end for c in self._overlapping
        ):
            rule = HALF_APPEND
        return Finding(rule, self.story(said, *resizes[:2]))

    def _judge_bytes(self, data: bytes, more: list[tuple[int, bytes]]) -> Finding | None:
        sources = [(self.start, self._before), *more]
        sources += [(change.first(), change.effect()) for change in self._overlapping]
        end = self.start + len(data)
        edges = {edge for at, source in sources for edge in (at, at + len(source)) if self.start < edge < end}
        for low, high in pairwise(sorted({self.start, end, *edges})):
            right = [s[low - at : high - at] for at, s in sources if at <= low and high <= at + len(s)]
            index = _first_wrong(data[low - self.start : high - self.start], right)
            if index is not None:
                position = low + index
                return self._wrong_bytes(position, data[position - self.start : high - self.start][:8])
        return None

    def _wrong_bytes(self, position: int, seen: bytes) -> Finding:
        """Looks for the wrong bytes in the past. One byte decides, because the next may be of another age."""
        earlier = [
            c for c in self._past() if c.first() <= position < c.end or c.new_len <= position < c.old_len
        ]
        authors = [c for c in earlier if c.effect()[position - c.first() :][:1] == seen[:1]]
        rule = ZEROS if seen[0] == 0 else STALE_BYTES if authors else FOREIGN_BYTES
        if rule == ZEROS and any(c.new_len <= position < c.old_len for c in self._overlapping):
            rule = CUT_ZEROS
        said = f"{seen.hex()} at {position}" + (f", as left by the {authors[0]}" if authors else "")
        missed = earlier[0] if earlier and position < self._len_before else None
        return Finding(rule, self.story(said, *earlier[:1]), missed, position)

    def _past(self) -> list[Change]:
        """The changes that returned before the call, the latest first."""
        return [change for change in reversed(self._file.past) if change not in self._overlapping]

    def story(self, said: str, *missed: Change) -> str:
        lines = [f"inode {self._inode}, {self.start}..{self.end} of {self._len_before} bytes: {said}"]
        lines += [f"returned before: {change}" for change in missed]
        resizes_first = sorted(self._overlapping, key=lambda change: change.old_len == change.new_len)
        lines += [f"overlapping: {change}" for change in resizes_first[:6]]
        return "\n    ".join(lines)


class NameWindow:
    """The files that a name had during one call. Make it before the call."""

    def __init__(self, history: History, name: int) -> None:
        history.replay()
        self._history = history
        self._name = name
        self.before = history.names[name]
        self._running = history.running.copy()

    def judge(self, inode: int) -> Finding | None:
        right = {self.before}
        for change in self._running + self._history.replay():
            if change.kind == Kind.RENAME and self._name in (change.start, change.end):
                right.add(change.inode if change.end == self._name else NO_FILE)
        if inode in right:
            return None
        return Finding(WRONG_NAME, f"{NAMES[self._name]} is inode {inode}, not {right}; {NO_FILE} is none")


def rule_of_sigbus(file: File, end: int, mount: int) -> str:
    """The rule that a signal breaks, for bytes before `end` that the file has."""
    return OLD_END if file.has_grown_past((end - 1) // PAGE * PAGE, mount) else SIGBUS


def _first_wrong(seen: bytes, right: list[bytes]) -> int | None:
    """The index of the first byte that none of `right` has in that place."""
    if seen in right:
        return None
    if len(seen) == 1 or not right:
        return 0
    half = len(seen) // 2
    index = _first_wrong(seen[:half], [source[:half] for source in right])
    if index is not None:
        return index
    index = _first_wrong(seen[half:], [source[half:] for source in right])
    return None if index is None else half + index


def _next_page(position: int) -> int:
    return (position // PAGE + 1) * PAGE
