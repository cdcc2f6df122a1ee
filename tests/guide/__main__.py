"""Follows the pages of one part of the guide, on the machines that `run.sh` has started."""

import argparse
import difflib
import re
import sys
import time
from pathlib import Path

from .outputs import agrees, shown
from .pages import Step, rewritten, steps_of
from .shells import PATIENCE_SECONDS, Shells

GUIDE = Path(__file__).resolve().parents[2] / "docs/guide"

# The pages of a part share one cluster, in this order.
PARTS = {
    "tasks": "try start mount move-in teams s3 databases snapshots backup mirror monitoring",
    "repairs": "troubleshooting/index troubleshooting/damage troubleshooting/symptoms troubleshooting/errors"
    " troubleshooting/health maintenance troubleshooting/dead-disk troubleshooting/lost-majority"
    " grow troubleshooting/dead-machine",
    "upgrade": "upgrade",
    "readme": "../../README",
}
# These pages only set up the cluster of a part. Their output is not compared, as the program may be older.
PREPARATIONS = {"repairs": "start mount move-in", "upgrade": "start mount move-in"}

# For how long an output that meets its condition may still settle, before `--write` takes it.
SETTLE_SECONDS = 5


def pages(names: str) -> list[Path]:
    return [(GUIDE / f"{name}.md").resolve() for name in names.split()]


def steps_in(page: Path) -> list[Step]:
    return steps_of(page.read_text(), ("yaml",) if GUIDE in page.parents else ("sh",))


def perform(shells: Shells, host: str, step: Step, settle_seconds: float) -> list[str]:
    deadline = time.monotonic() + (PATIENCE_SECONDS if "until" in step.rules else 0)
    settled = deadline
    code, file = shells.run(host, step.command)
    while True:
        output = file.read_text()
        lines = shown(step, output)
        now = time.monotonic()
        if (code != 0) == ("fails" in step.rules) and re.search(step.rules.get("until", ""), output):
            settled = min(settled, now + settle_seconds)
            if agrees(step, lines) or now >= settled:
                return lines
        elif now >= deadline:
            sys.exit(f"line {step.line}: {host}# {step.command}\n{output}exit code {code}, {step.rules}")
        time.sleep(0.5)
        if not step.command.endswith("&"):
            code, file = shells.run(host, step.command)


def follow(shells: Shells, page: Path, settle_seconds: float) -> list[tuple[Step, list[str]]]:
    """Returns the steps whose output differs from the page, each with that output."""
    print(f"== {time.strftime('%X')} {page}")
    differences = []
    for step in steps_in(page):
        first, *others = ["host1", "host2", "host3"] if step.host == "each" else [step.host]
        lines = perform(shells, first, step, settle_seconds)
        if not agrees(step, lines):
            differences.append((step, lines))
        for host in others:
            perform(shells, host, step, 0)
    return differences


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true")
    parser.add_argument("part", choices=PARTS)
    parser.add_argument("work", type=Path)
    parser.add_argument("machines", nargs="*", metavar="NAME=PID")
    arguments = parser.parse_args()

    listed = pages(" ".join(PARTS.values()))
    for page in GUIDE.rglob("*.md"):
        if steps_in(page) and page not in listed:
            sys.exit(f"no part runs the commands of {page}")

    shells = Shells(arguments.work, dict(machine.split("=") for machine in arguments.machines))
    for page in pages(PREPARATIONS.get(arguments.part, "")):
        follow(shells, page, 0)
    is_outdated = False
    for page in pages(PARTS[arguments.part]):
        differences = follow(shells, page, SETTLE_SECONDS if arguments.write else PATIENCE_SECONDS / 4)
        for step, lines in differences:
            print(f"line {step.line}: {step.command}", *difflib.ndiff(step.output, lines), sep="\n")
            is_outdated = True
        if arguments.write:
            page.write_text(rewritten(page.read_text(), differences))
    if is_outdated and not arguments.write:
        sys.exit(f"If the new output is right, run: tests/guide/run.sh --write {arguments.part}")


if __name__ == "__main__":
    main()
