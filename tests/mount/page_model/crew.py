"""The processes that use the mounts, and their watchdog.

Holds: the main process makes no call on a mount, so it can report any hang.
"""

import os
import signal
import sys
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from pykit.waiting import Failure

from .board import Board
from .faults import kernel_stacks
from .mapping import LIBC
from .tally import Tally

PR_SET_PDEATHSIG = 1


class Hang(Failure):
    """A call has not returned."""


@dataclass
class Member:
    role: str
    seat: int
    mount: int
    is_vital: bool
    """The history is incomplete after the death of such a process."""


class Crew:
    def __init__(self, board: Board, directory: Path, patience: float) -> None:
        self._board = board
        self._directory = directory
        self._patience = patience
        self._seat_count = 0
        self.running: dict[int, Member] = {}
        self.deaths: list[str] = []

    def start(self, role: str, mount: int, job: Callable[[int, Tally], None], is_vital: bool = True) -> None:
        seat = self._seat_count
        self._seat_count += 1
        tally = Tally(self._board, seat, mount, self._directory)
        tally.begin("start")
        sys.stdout.flush()
        if pid := os.fork():
            self.running[pid] = Member(role, seat, mount, is_vital)
            return
        code = 1
        try:
            LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            job(seat, tally)
            code = 0
        except BaseException:
            traceback.print_exc()
        finally:
            tally.save()
            os._exit(code)

    def watch(self) -> None:
        """Raises if a call hangs, or if the run cannot go on."""
        for pid, member in list(self.running.items()):
            ended, status = os.waitpid(pid, os.WNOHANG)
            if ended:
                del self.running[pid]
                self._note_end(member, os.waitstatus_to_exitcode(status))
            elif self._waited(member) > self._patience:
                raise Hang(f"HANG: {self._describe(member)}")

    def finish(self) -> None:
        while self.running:
            time.sleep(0.02)
            self.watch()

    def _note_end(self, member: Member, code: int) -> None:
        if code == 0:
            return
        said = f"{signal.Signals(-code).name if code < 0 else 'an error'} ended the {self._describe(member)}"
        if member.is_vital:
            raise Failure(said)
        self.deaths.append(said)

    def _waited(self, member: Member) -> float:
        return time.monotonic() - float(self._board.seats[member.seat].since)

    def _describe(self, member: Member) -> str:
        call = self._board.seats[member.seat].call.decode()
        return f"{member.role} on mount {member.mount}, {self._waited(member):.1f} s into `{call}`"

    def print_stacks(self) -> None:
        for pid, member in self.running.items():
            print(f"{self._describe(member)}\n{kernel_stacks(pid)}", end="")

    def kill(self) -> None:
        """Does not wait, because a process in a hung call ends only with its mount."""
        for pid in self.running:
            os.kill(pid, signal.SIGKILL)
