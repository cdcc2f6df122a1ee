"""Runs one part on a new cluster. scripts/suites/guests explains the arguments, and makes namespaces."""

import argparse
import os
import random
import sys
from pathlib import Path

from pykit.namespaces import become_init
from pykit.waiting import Failure

from . import luks, nfs


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/suites/guests")
    parts = parser.add_subparsers(dest="part", required=True)
    parts.add_parser("nfs").add_argument("--only", nargs="+", choices=nfs.STORIES, default=list(nfs.STORIES))
    parts.add_parser("luks").add_argument(
        "--cuts", type=int, choices=range(1, 51), default=5, metavar="1..50"
    )
    parts.add_parser("no-flush")
    return parser.parse_args()


def main() -> int:
    become_init("scripts/suites/guests")
    given = arguments()
    program = Path(os.environ["POHMELFS_BIN"]).resolve()
    seed = os.environ.get("POHMELFS_SEED") or str(random.getrandbits(32))
    dice = random.Random(seed)
    out = Path(os.environ["GUESTS_DIR"]).resolve()
    print(f"POHMELFS_SEED={seed}", file=sys.stderr)
    (out / "state").mkdir()
    os.chdir(out)
    # Ganesha squashes root, so the NFS clients use the files of the native mount as another user.
    os.umask(0)
    try:
        if given.part == "nfs":
            nfs.run(program, out, dice, given.only)
        elif given.part == "luks":
            luks.run(program, out, dice, given.cuts)
        else:
            luks.run_without_flushes(program, out, dice)
    except Failure as failure:
        print(f"FAILED: {failure}", file=sys.stderr)
        return 1
    print("PASSED", file=sys.stderr)
    return 0


if __name__ == "__main__":
    sys.exit(main())
