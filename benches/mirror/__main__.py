"""Runs the chosen parts, each with new clusters. scripts/bench-mirror makes the namespaces."""

import argparse
import os
import shutil
import subprocess
import sys
import traceback
from pathlib import Path

from pykit.namespaces import become_init
from pykit.processes import run
from pykit.waiting import Failure
from sites.network import MTU, SITES

from . import database, figures
from .sides import LINE, RATE_MBIT, ROUND_TRIP_MS, Pair, Side, make_line

PARTS = {
    "lag": figures.lag,
    "bytes": figures.line_bytes,
    "commits": database.commits,
    "disasters": database.disasters,
    "level": figures.level,
}
SIZES = (
    ("files", 200_000, "lag: small files in the tree"),
    ("lag-seconds", 60, "lag: length of the load"),
    ("file-mib", 64, "bytes: size of each file"),
    ("change-seconds", 20, "bytes: length of each kind of change"),
    ("rate", 50, "commits: transactions a second"),
    ("scale", 2, "commits: scale of pgbench"),
    ("passes", 3, "commits: passes with a mirror, and as many without"),
    ("pass-seconds", 30, "commits: length of a pass"),
    ("count", 20, "disasters: their number"),
    ("minutes", 30, "level: length of the load"),
)


def positive(text: str) -> int:
    if (number := int(text)) < 1:
        raise ValueError(text)
    return number


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/bench-mirror",
        description="Measures a mirror behind a slow line, and destroys its source.",
        epilog="Exit code 1 means a wrong result. A figure that misses its aim is only marked.",
        allow_abbrev=False,
    )
    parser.add_argument("--program", type=Path, metavar="PATH", help="default: the one that ships")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS), help="default: all parts")
    parser.add_argument("--transport", choices=("ssh", "direct"), default="ssh", help="default: ssh")
    parser.add_argument("--out", type=Path, help=argparse.SUPPRESS)
    for name, default, text in SIZES:
        described = f"{text} [default: {default}]"
        parser.add_argument(f"--{name}", type=positive, default=default, metavar="N", help=described)
    given = parser.parse_args()
    if not (given.program and given.program.is_file() and os.access(given.program, os.X_OK)):
        parser.error(f"{given.program} is not a program")
    if given.minutes < 3:
        parser.error("--minutes must be 3 or more, because thirds are compared")
    if {"commits", "disasters"} & set(given.only) and not shutil.which("pgbench"):
        parser.error("commits and disasters need PostgreSQL")
    given.program, given.out = given.program.resolve(), given.out and given.out.resolve()
    return given


def run_part(name: str, given: argparse.Namespace) -> None:
    source, target = sides = [Side(given.program, given.out, name, place) for place in SITES]
    # Coding needs three data servers, and compaction would wait for a minute.
    data_count, settings = (3, ["timers.rewrite_ms = 2000"]) if name == "bytes" else (1, [])
    print(f"\n{name}: one metadata server a side, data servers {data_count} and 1, one replica")
    try:
        source.configure(data_count, *settings)
        target.configure(1)
        for side in sides:
            side.start()
        source.insist(f"fs mkdir -p /{source.dir}")
        PARTS[name](Pair(source, target, given.transport), given)
        for side in sides:
            side.run("check")
    finally:
        LINE.heal()
        for side in sides:
            side.destroy()
            shutil.rmtree(side.state)
    for side in sides:
        side.expect_no_panic()


def main() -> int:
    given = arguments()
    become_init("scripts/bench-mirror")
    # The user of the database must reach the mounts.
    os.umask(0o022)
    given.out.chmod(0o755)
    os.chdir(given.out)
    make_line()
    way = "a remote shell over plain TCP" if given.transport == "ssh" else "pohmelfs://"
    line = f"{ROUND_TRIP_MS} ms and {RATE_MBIT} Mbit/s with an MTU of {MTU}"
    print(f"{run(given.program, '--version').strip()}; {os.cpu_count()} CPUs; {line}; {way}")
    failed = []
    for name in given.only:
        try:
            run_part(name, given)
        except (Failure, OSError, subprocess.TimeoutExpired):
            traceback.print_exc()
            failed.append(name)
    print(f"\nFAILED: {' '.join(failed)}" if failed else "\nAll results are right.")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
