"""A program that commits rows, and tries again after errors. It ends only if it finds a loss or damage."""

import itertools
import sys
import time
import uuid
from contextlib import closing
from pathlib import Path

from .conditions import Effect
from .engines import ENGINES, Engine, Findings, Refused

PAUSE = 0.3
SIZES = (500, 3_000, 500, 20_000, 200_000)
"""The small rows are stored inline, and the last one needs a block."""
REFUSALS_BEFORE_REOPENING = 4


def append(path: Path, line: str) -> None:
    with path.open("a") as file:
        file.write(f"{line}\n")


def read_acknowledged(engine: Engine, ledger: Path) -> None:
    acknowledged = set(ledger.read_text().split("\n")[:-1])
    if lost := acknowledged - set(engine.names()):
        sys.exit(f"{len(lost)} of {len(acknowledged)} acknowledged rows are missing")


def work(engine: Engine, ledger: Path, refusals: Path) -> None:
    sizes = itertools.cycle(SIZES)
    refusal_count = 0
    while refusal_count < REFUSALS_BEFORE_REOPENING:
        name = uuid.uuid4().hex
        try:
            read_acknowledged(engine, ledger)
            engine.commit(name, next(sizes))
            append(ledger, name)
        except Refused as refusal:
            append(refusals, repr(refusal))
            refusal_count += 1
        time.sleep(PAUSE)


def main(kind: str, effect: Effect, directory: Path, ledger: Path, refusals: Path) -> None:
    while True:
        try:
            with closing(ENGINES[kind](directory)) as engine:
                work(engine, ledger, refusals)
        except Refused as refusal:
            append(refusals, repr(refusal))
        except Findings as findings:
            # Only an outage excuses a failed read. Damage would outlast it, and prevent all later commits.
            if effect is not Effect.STOPS_ALL:
                raise
            append(refusals, repr(findings))
        time.sleep(PAUSE)


if __name__ == "__main__":
    main(sys.argv[1], Effect[sys.argv[2]], *map(Path, sys.argv[3:]))
