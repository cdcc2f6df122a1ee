"""Runs the chosen rows. scripts/bench-neighbours makes the namespaces."""

import argparse
import contextlib
import math
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TypeVar

from pykit.namespaces import become_init
from pykit.processes import run
from pykit.waiting import Failure

from . import report, trials
from .hardware import SEEK_MS, Hardware, Network, Speed
from .loads import LOADS, OwnLoad, Repair
from .report import ALONE, OURS, PEER, Key
from .systems import Gluster, Pohmelfs, System
from .trials import Method, Outcome

T = TypeVar("T")

PLACES = ("same", "other")
STREAMS = {"writers": False, "readers": True}
ROWS = (ALONE, *LOADS, *STREAMS)
SYSTEMS = {"pohmelfs": OURS, "glusterfs": PEER}


def positive(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"{text} is not above zero")
    return float(text)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/bench-neighbours",
        description="Measures small calls beside heavy loads, and prints tables in Markdown.",
        epilog="POHMELFS_BIN names the program. Disks and logs are below TMPDIR (/var/tmp). "
        "Exit codes: 0 measured, even if an aim is missed; 1 a row has failed; 2 wrong arguments or no root.",
    )
    add = parser.add_argument
    add("--only", nargs="+", choices=ROWS, default=ROWS, metavar="ROW", help=f"some of: {' '.join(ROWS)}")
    add("--place", choices=PLACES, help="run the loads only on the client of the calls, or only on the other")
    add("--samples", type=positive, default=100, help="of each call in each row (%(default)s)")
    add("--link", type=positive, default=100, metavar="MBIT", help="Mbit/s of each link (%(default)s)")
    add("--disk", type=positive, default=15, metavar="MIB", help="MiB/s of each disk (%(default)s)")
    add("--pass-seconds", type=positive, default=30, help="a pass fills a link for so long (%(default)s)")
    add("--row-seconds", type=positive, default=900, help="then a row begins no further pass (%(default)s)")
    add("--system", choices=SYSTEMS, help="measure only this one")
    return parser.parse_args()


class Bench:
    def __init__(self, out: Path, given: argparse.Namespace) -> None:
        self.out = out
        self.program = Path(shutil.copy(os.environ["POHMELFS_BIN"], out / "pohmelfs"))
        self.network = Network()
        self.speed = Speed(given.link, given.disk)
        # Four streams share the bytes of a pass.
        pass_mib = 4 * math.ceil(given.pass_seconds * self.speed.link_mib / 4)
        self.method = Method(math.ceil(given.samples), pass_mib, given.row_seconds)
        installed = [OURS, PEER] if Gluster.is_installed() else [OURS]
        self.systems = [SYSTEMS[given.system]] if given.system else installed
        self.failures: list[str] = []

    def measure(self, row: str, trial: Callable[[System, Method], T], with_peer: bool = True) -> dict[Key, T]:
        """Runs `trial` on a new cluster of each system. Only a failure leaves its logs behind."""
        found = {}
        for name in self.systems:
            if name == PEER and not with_peer:
                continue
            print(f"== {row}: {name}", file=sys.stderr)
            root = Path(tempfile.mkdtemp(dir=self.out))
            root.chmod(0o755)
            try:
                with contextlib.ExitStack() as cleanup:
                    hardware = Hardware(root, self.network, self.speed, cleanup)
                    system = Pohmelfs(hardware, self.program) if name == OURS else Gluster(hardware)
                    found[row, name] = trial(system, self.method)
                print(found[row, name], file=sys.stderr)
                shutil.rmtree(root)
            except (Failure, OSError, subprocess.SubprocessError) as failure:
                self.failures.append(f"FAILED: {row}: {name}: {failure} (see {root})")
                print(self.failures[-1], file=sys.stderr)
        return found

    def calls(self, chosen: list[str], places: tuple[str, ...]) -> dict[Key, Outcome]:
        outcomes = self.measure(ALONE, trials.calls_alone) if ALONE in chosen else {}
        for name, kind in LOADS.items():
            if name not in chosen:
                continue
            is_own = issubclass(kind, OwnLoad)
            rows = {f"{name}, {one} {'client' if is_own else 'mount'}": PLACES.index(one) for one in places}
            # A repair runs on the servers.
            for row, client in ({name: 1} if kind is Repair else rows).items():
                outcomes |= self.measure(row, partial(trials.calls_beside, kind, client), not is_own)
        return outcomes


def main() -> int:
    given = arguments()
    become_init("scripts/bench-neighbours")
    # The users of the loads must reach the mounts and the inputs.
    os.umask(0o022)
    out = Path(tempfile.mkdtemp(prefix="pohmelfs-neighbours-")).resolve()
    out.chmod(0o755)
    bench = Bench(out, given)
    version = run(bench.program, "--version").strip()
    parts = [
        f"{version}; links of {given.link:g} Mbit/s; disks of {given.disk:g} MiB/s, {SEEK_MS} ms a seek."
    ]
    if outcomes := bench.calls(given.only, (given.place,) if given.place else PLACES):
        parts.append(report.of_calls(outcomes))
    shares: dict[Key, float] = {}
    for name, reads in STREAMS.items():
        if name in given.only:
            shares |= bench.measure(name, partial(trials.share_of_one_stream, reads))
    if shares:
        parts.append(report.of_shares(shares))
    print(*parts, *bench.failures, sep="\n\n")
    if bench.failures:
        return 1
    shutil.rmtree(out)
    return 0


if __name__ == "__main__":
    sys.exit(main())
