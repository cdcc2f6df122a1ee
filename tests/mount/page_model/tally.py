"""Counts calls and findings by the kind of call and of fault, and prints the report."""

import os
import pickle
import time
from collections import Counter
from pathlib import Path

from .board import FAILOVER, NO_FAULT, OWN_STOP, SITUATIONS, Board
from .judge import CUT_SHORT, FOREIGN_BYTES, OLD_END, UNDONE_BYTES, Finding

MADE = "calls"
UNASKED = "calls without a wait"
MICROS = "microseconds"
TAKEN = "changes of a file that another mount has changed last"
FIGURES = (MADE, UNASKED, MICROS, TAKEN)
BUSY = "busy"
UNGATED = {"load", "store", "sendfile", "splice", "counter load"}
"""The kernel serves these from its pages even if their attributes have expired."""
EXAMPLE_COUNT = 2
"""A worker prints this many findings for each call, rule and fault."""

Key = tuple[str, str, str]
"""A call, a rule or one of `FIGURES`, and a situation."""


def is_excused(call: str, rule: str, situation: str) -> bool:
    if rule in (CUT_SHORT, BUSY):
        return True
    if rule == OLD_END:
        return call.split(",")[0] in {*UNGATED, "copy_file_range"}
    is_staleness = rule not in (UNDONE_BYTES, FOREIGN_BYTES) and not rule.startswith("error")
    return is_staleness and call.split(",")[0] in UNGATED and situation in (OWN_STOP, FAILOVER)


class Tally:
    """The counts of one worker. It saves them each second, so that a hang leaves a report too."""

    def __init__(self, board: Board, seat: int, mount: int, directory: Path) -> None:
        self.board = board
        self.mount = mount
        self._seat = board.seats[seat]
        self._path = directory / f"{seat}.tally"
        self._counts: Counter[Key] = Counter()
        self._saved = 0.0
        self._call = ""
        self._fault = 0

    def begin(self, call: str) -> None:
        now = time.monotonic()
        if now > self._saved + 1:
            self._saved = now
            self.save()
        self._call = call
        self._fault = self.board.fault
        self._seat.since = now
        self._seat.call = call.encode()

    def situation(self) -> str:
        return self.board.situation(self.mount, self._fault)

    def excuses(self, finding: Finding) -> bool:
        return is_excused(self._call, finding.rule, self.situation())

    def end(self, finding: Finding | None = None, has_waited: bool = True) -> None:
        situation = self.situation()
        self._counts[self._call, MADE, situation] += 1
        self._counts[self._call, MICROS, NO_FAULT] += int((time.monotonic() - self._seat.since) * 1e6)
        if not has_waited:
            self._counts[self._call, UNASKED, NO_FAULT] += 1
        if finding is None:
            return
        key = (self._call, finding.rule, situation)
        self._counts[key] += 1
        if self._counts[key] <= EXAMPLE_COUNT and not is_excused(*key):
            said = f"{finding.rule}: {self._call} on mount {self.mount}, {situation}\n    {finding.details}\n"
            os.write(1, said.encode())

    def note_taken(self) -> None:
        self._counts["", TAKEN, NO_FAULT] += 1

    def save(self) -> None:
        draft = self._path.with_suffix(".new")
        draft.write_bytes(pickle.dumps(self._counts))
        draft.rename(self._path)


def report(directory: Path) -> int:
    """Prints the counts of all workers, and returns the number of findings that have no excuse."""
    counts: Counter[Key] = Counter()
    for path in directory.glob("*.tally"):
        counts.update(pickle.loads(path.read_bytes()))
    situations = [NO_FAULT, *dict.fromkeys(name for pair in SITUATIONS.values() for name in pair)]
    print(f"\n{'calls':25}", *situations, "without a wait", "mean ms", sep=" | ")
    for call in sorted({call for call, rule, _ in counts if rule == MADE}):
        cells = [f"{counts[call, MADE, name]:{len(name)}}" for name in situations]
        mean_ms = counts[call, MICROS, NO_FAULT] / sum(counts[call, MADE, name] for name in situations) / 1000
        print(f"{call:25}", *cells, f"{counts[call, UNASKED, NO_FAULT]:14}", f"{mean_ms:7.2f}", sep=" | ")
    print(f"\n{counts['', TAKEN, NO_FAULT]} {TAKEN}")
    findings = sorted((key, count) for key, count in counts.items() if key[1] not in FIGURES)
    for heading, is_apart in (("allowed, and counted apart", True), ("WRONG", False)):
        rows = [(key, count) for key, count in findings if is_excused(*key) == is_apart]
        if rows:
            print(f"\n{heading}")
        for (call, rule, situation), count in sorted(rows, key=lambda row: row[0][1]):
            print(f"{count:8}  {rule:28}  {call:25}  {situation}")
    return sum(count for key, count in findings if not is_excused(*key))
