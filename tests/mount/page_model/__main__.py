"""Reads the command line, and leads one run from the empty cluster to the report."""

import argparse
import random
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from pykit.loopback import LoopbackCluster
from pykit.waiting import Failure

from .board import MOUNT_COUNT, Board, Fault
from .crew import Crew, Hang
from .faults import Faults, Site, kernel_stacks, options_of
from .history import History
from .programs import Database, SharedCounter
from .tally import Tally, report
from .worker import CALLS, HOME, Worker

PROGRAMS: dict[str, type[SharedCounter | Database]] = {"counter": SharedCounter, "sqlite": Database}
PARTS = [*(fault.name.lower() for fault in Fault), *PROGRAMS, HOME, *CALLS]
CHANGER_COUNT = 3
"""On each mount, beside one reader. Most of them wait for a recall at any time."""
PROGRESS_PERIOD = 30
SLOWNESS = 5


def parts(text: str) -> set[str]:
    words = set(text.split(","))
    if unknown := words - set(PARTS):
        raise argparse.ArgumentTypeError(f"unknown: {', '.join(sorted(unknown))}")
    return words


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/suites/page-model",
        description="Makes random calls on three mounts under faults, and judges them by the history. "
        "In every other era, each mount stays at `home` with its own files, which is much faster. "
        "Needs root. The exit code is 1 after a finding, and 3 after a hang.",
    )
    add = parser.add_argument
    add("program", type=Path, help="the pohmelfs under test")
    add("seed", type=int, help="odd seeds give the last mount -o nodirect_io")
    add("changes", type=int, help="the number of writes, appends, truncations, stores and renames")
    add("--seconds", type=float, default=float("inf"), help="end after this time, even with fewer changes")
    add("--calm", type=float, default=5, help="mean seconds between two faults, and of two eras [5]")
    add("--patience", type=float, default=60, help="a call hangs after this many seconds [60]")
    add("--without", type=parts, default=set(), metavar="PART,...", help=f"of {', '.join(PARTS)}")
    add("--options", default="", help="more options for all mounts")
    add(
        "--slow",
        action="store_true",
        help="for an emulated machine: five times the timers, calm and patience",
    )
    add("--log", default="error", help="the log level of servers and mounts, whose logs end the run [error]")
    add("--local", action="store_true", help="test the judge: use a temporary directory instead of mounts")
    args = parser.parse_args()
    if args.slow:
        args.calm *= SLOWNESS
        args.patience *= SLOWNESS
    return args


class Run:
    def __init__(self, args: argparse.Namespace, state: Path) -> None:
        self.args = args
        self.state = state
        self.board = Board.shared()
        self.history = History()
        self.crew = Crew(self.board, state, args.patience)
        self.programs = {name: kind for name, kind in PROGRAMS.items() if name not in args.without}
        self.roots = [state] * MOUNT_COUNT
        self.faults: Faults | None = None

    def play(self) -> None:
        with ExitStack() as cleanup:
            site = None if self.args.local else self._start_site(cleanup)
            cleanup.callback(self.crew.kill)
            try:
                self._work()
            except Hang as hang:
                print(hang)
                self.crew.print_stacks()
                for mount, pid in enumerate(site.daemons if site else []):
                    print(f"daemon of mount {mount}\n{kernel_stacks(pid)}", end="")
                raise

    def _start_site(self, cleanup: ExitStack) -> Site:
        args = self.args
        options = options_of(args.seed, args.options)
        print(f"seed {args.seed}", *(f"mount {n}: {own}" for n, own in enumerate(options)), sep="; ")
        meta_count = 1 if Fault.FAILOVER.name.lower() in args.without else 3
        cluster = LoopbackCluster(args.program.resolve(), self.state, meta_count)
        cleanup.enter_context(closing(cluster))
        cluster.variables["POHMELFS_LOG"] = args.log
        site = Site(cluster, options, SLOWNESS if args.slow else 1)
        print("mounted")
        self.roots = [mount.path for mount in site.mounts]
        kinds = [fault for fault in Fault if fault.name.lower() not in args.without]
        self.faults = Faults(site, self.board, args.seed, kinds, args.calm)
        cleanup.callback(self.faults.ending.set)
        return site

    def _work(self) -> None:
        self.crew.start("founder", 0, self._found)
        self.crew.finish()
        for mount in range(MOUNT_COUNT):
            self.crew.start("reader", mount, partial(self._use_files, True))
            for _ in range(CHANGER_COUNT):
                self.crew.start("changer", mount, partial(self._use_files, False))
            for name in self.programs:
                self.crew.start(name, mount, partial(self._run_program, name), is_vital=False)
        if self.faults:
            self.faults.start()
        self._await_changes()
        if self.faults:
            self.faults.ending.set()
            while self.faults.is_alive():
                self._watch()
        self.board.is_ending = True
        self._watch()
        self.crew.finish()
        for mount in range(MOUNT_COUNT):
            self.crew.start("last reader", mount, self._check)
            self.crew.finish()

    def _await_changes(self) -> None:
        began = time.monotonic()
        told = 0.0
        while (count := self.history.logged_count()) < self.args.changes:
            elapsed = time.monotonic() - began
            if elapsed > self.args.seconds:
                return
            self.board.era = int(elapsed / self.args.calm * 2)
            if elapsed > told + PROGRESS_PERIOD:
                told = elapsed
                print(f"{count} changes after {elapsed:.0f} s")
            self._watch()

    def _watch(self) -> None:
        time.sleep(0.1)
        self.crew.watch()
        if self.faults and self.faults.failure:
            raise Failure(f"a fault has gone wrong: {self.faults.failure}")

    def _worker(self, seat: int, tally: Tally) -> Worker:
        return Worker(self.args.seed, seat, self.roots, self.history, tally, self.args.without)

    def _found(self, seat: int, tally: Tally) -> None:
        self._worker(seat, tally).make_files()
        for kind in self.programs.values():
            kind(self.roots[tally.mount], tally).make()

    def _use_files(self, is_reader: bool, seat: int, tally: Tally) -> None:
        self._worker(seat, tally).run(is_reader)

    def _run_program(self, name: str, seat: int, tally: Tally) -> None:
        self.programs[name](self.roots[tally.mount], tally).run(random.Random(f"{self.args.seed} {seat}"))

    def _check(self, seat: int, tally: Tally) -> None:
        self._worker(seat, tally).read_all()
        for kind in self.programs.values():
            kind(self.roots[tally.mount], tally).check()


def main() -> int:
    args = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="page-model-") as state:
        run = Run(args, Path(state))
        ending: BaseException | None = None
        try:
            run.play()
        except (Failure, KeyboardInterrupt, subprocess.TimeoutExpired) as error:
            ending = error
        wrong_count = report(run.state) + len(run.crew.deaths)
    faults = ", ".join(f"{count} x {name}" for name, count in run.faults.counts.items()) if run.faults else ""
    print(*run.crew.deaths, *([f"ended early: {str(ending) or 'interrupted'}"] if ending else []), sep="\n")
    print(
        f"seed {args.seed}: {wrong_count} wrong in {run.history.logged_count()} changes and "
        f"{time.monotonic() - began:.0f} s; faults: {faults or 'none'}"
    )
    return 3 if isinstance(ending, Hang) else int(bool(wrong_count or ending))


if __name__ == "__main__":
    sys.exit(main())
