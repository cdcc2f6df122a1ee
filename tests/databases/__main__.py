"""Runs one part on a new cluster. scripts/suites/databases explains the arguments, and makes namespaces."""

import argparse
import os
import shutil
import sys
import tempfile
from pathlib import Path

from pykit.bridged import BridgedCluster, Shape
from pykit.namespaces import become_init
from pykit.waiting import Failure, eventually

from . import faults, rates, soak
from .limits import matrix
from .limits.conditions import LIMITS
from .limits.engines import ENGINES

SHAPE = Shape(hosts=3, disks=("disk",), fast_disk=None, settings={}, mount_options="timeout=600")
"""The defaults of `pohmelfs init`, and the option that docs/reference/mount.md advises for databases."""


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/suites/databases")
    parts = parser.add_subparsers(dest="part", required=True)
    parts.add_parser("faults").add_argument("--only", default="")
    parts.add_parser("rates").add_argument("--seconds", type=positive, default=5)
    of_limits = parts.add_parser("limits")
    of_limits.add_argument("--limit", nargs="+", choices=LIMITS, default=list(LIMITS))
    of_limits.add_argument("--database", nargs="+", choices=ENGINES, default=list(ENGINES))
    of_soak = parts.add_parser("soak")
    of_soak.add_argument("--minutes", type=positive, default=soak.JUDGED_MINUTES)
    of_soak.add_argument("--rate", type=positive)
    given = parser.parse_args()
    if given.part == "faults" and not any(given.only in name for name in faults.FAULTS):
        parser.error(f"the faults are {', '.join(faults.FAULTS)}")
    return given


def run_on_machines(program: Path, out: Path, given: argparse.Namespace) -> None:
    (out / "state").mkdir()
    cluster = BridgedCluster(out, SHAPE)
    shutil.copy(program, cluster.program)
    cluster.start()
    if given.part == "faults":
        faults.Trial(cluster).run(given.only)
    elif given.part == "soak":
        soak.run(cluster, given.minutes, given.rate)
    else:
        rates.run(cluster, given.seconds)
    eventually(cluster.expect_health)
    cluster.run("check")
    cluster.stop()


def main() -> int:
    become_init("scripts/suites/databases")
    given = arguments()
    out = Path(tempfile.mkdtemp(prefix="pohmelfs-databases-"))
    print(f"logs and disks are in {out}", file=sys.stderr)
    # PostgreSQL runs as another user.
    os.umask(0o022)
    out.chmod(0o755)
    program = Path(os.environ["POHMELFS_BIN"]).resolve()
    os.chdir(out)
    try:
        if given.part == "limits":
            matrix.run(program, out, given.limit, given.database)
        else:
            run_on_machines(program, out, given)
    except Failure as failure:
        print(f"FAILED: {failure}", file=sys.stderr)
        return 1
    shutil.rmtree(out)
    print("PASSED", file=sys.stderr)
    return 0


if __name__ == "__main__":
    sys.exit(main())
