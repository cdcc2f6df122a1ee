"""Runs one part on a new cluster. scripts/databases explains the arguments, and makes the namespaces."""

import argparse
import os
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from ageing.cluster import Cluster, Shape
from ageing.timeline import Failure, eventually

from . import faults, rates, soak

SHAPE = Shape(hosts=3, disks=("disk",), fast_disk=None, settings={}, mount_options="timeout=600")
"""The defaults of `pohmelfs init`, and the option that docs/mount.md advises for databases."""


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/databases")
    parts = parser.add_subparsers(dest="part", required=True)
    parts.add_parser("faults").add_argument("--only", default="")
    parts.add_parser("rates").add_argument("--seconds", type=positive, default=5)
    of_soak = parts.add_parser("soak")
    of_soak.add_argument("--minutes", type=positive, default=soak.JUDGED_MINUTES)
    of_soak.add_argument("--rate", type=positive)
    given = parser.parse_args()
    if given.part == "faults" and not any(given.only in name for name in faults.FAULTS):
        parser.error(f"the faults are {', '.join(faults.FAULTS)}")
    return given


def main() -> int:
    if os.getpid() != 1:
        sys.exit("This test changes the network and /run: start it with scripts/databases.")
    # Process 1 ignores signals that it does not handle.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: os._exit(128 + number))
    given = arguments()
    out = Path(tempfile.mkdtemp(prefix="pohmelfs-databases-"))
    print(f"logs and disks are in {out}", file=sys.stderr)
    # PostgreSQL runs as another user.
    os.umask(0o022)
    out.chmod(0o755)
    (out / "state").mkdir()
    cluster = Cluster(out, SHAPE)
    shutil.copy(os.environ["POHMELFS_BIN"], cluster.program)
    os.chdir(out)
    try:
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
    except Failure as failure:
        print(f"FAILED: {failure}", file=sys.stderr)
        return 1
    shutil.rmtree(out)
    print("PASSED", file=sys.stderr)
    return 0


if __name__ == "__main__":
    sys.exit(main())
