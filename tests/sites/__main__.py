"""Runs one part. scripts/sites explains the arguments, and makes the namespaces."""

import argparse
import os
import shutil
import sys
import tempfile
from pathlib import Path

from pykit.namespaces import become_init
from pykit.waiting import Failure

from . import network
from .cluster import SitesCluster
from .faults import FAULTS, Trial
from .figures import Figures


def chosen() -> list[str]:
    parser = argparse.ArgumentParser(prog="scripts/sites")
    parts = parser.add_subparsers(dest="part", required=True)
    parts.add_parser("faults").add_argument("--only", default="")
    parts.add_parser("figures")
    given = parser.parse_args()
    names = [name for name in FAULTS if given.only in name] if given.part == "faults" else [given.part]
    if not names:
        parser.error(f"the faults are {', '.join(FAULTS)}")
    return names


def run_on_new_cluster(name: str, cluster: SitesCluster) -> None:
    mounts = {}
    try:
        network.heal()
        cluster.found()
        cluster.start(*network.PLACES)
        cluster.wait_for_health()
        for site in network.SITES:
            mounts[site] = cluster.start_mount(site)
        if name in FAULTS:
            Trial(cluster, mounts).run(name)
        else:
            Figures(cluster, mounts).run()
    finally:
        cluster.kill(*network.PLACES)
        for mount in mounts.values():
            mount.crash()
        cluster.expect_no_panic()


def main() -> int:
    become_init("scripts/sites")
    names, has_failed = chosen(), False
    out = Path(tempfile.mkdtemp(prefix="pohmelfs-sites-")).resolve()
    print(f"logs and disks are in {out}", file=sys.stderr)
    program = Path(shutil.copy(os.environ["POHMELFS_BIN"], out / "pohmelfs"))
    network.make()
    for name in names:
        print(f"== {name}", file=sys.stderr)
        try:
            run_on_new_cluster(name, SitesCluster(out / name, program))
        except Failure as failure:
            print(f"FAILED: {name}: {failure}", file=sys.stderr)
            has_failed = True
    if has_failed:
        return 1
    shutil.rmtree(out)
    print("PASSED", file=sys.stderr)
    return 0


if __name__ == "__main__":
    sys.exit(main())
