"""A model of who holds a lock: processes fork, exit, and pass and close descriptors around an outage.

Arguments: a new directory, its path on another mount, a seed, and the number of steps in each phase.
The test makes the outage when this program prints `cut`, `lapse` and `back`, and answers with a line.
The model accepts either answer only in the races that docs/reference/locks.md states.
"""

import contextlib
import errno
import fcntl
import os
import random
import select
import signal
import socket
import struct
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from pykit.waiting import STEP_PATIENCE, until

HERE, THERE, STEPS = Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[4])
DICE = random.Random(int(sys.argv[3]))
PROCESSES_MAX = 9
WRITES_PER_WORLD = 6
faults: list[str] = []


def lock(kind: str, fd: int) -> None:
    if kind == "ofd":
        fcntl.fcntl(fd, fcntl.F_OFD_SETLKW, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0))
    else:
        getattr(fcntl, kind)(fd, fcntl.LOCK_EX)


def serve(line: socket.socket, home: Path, kind: str) -> None:
    """Obeys orders until the line is closed. Answers each with an errno."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    line.send(b"%d" % os.getpid())
    held: list[int] = []
    while True:
        order, fds, _, _ = socket.recv_fds(line, 99, 1)
        answer = 0
        try:
            match order.decode():
                case "fork" if os.fork() == 0:
                    line.close()
                    line, answer = socket.socket(fileno=fds[0]), os.getpid()
                case "fork":
                    os.close(fds[0])
                case "open":
                    held.append(os.open(home / "lock", os.O_RDWR))
                case "open apart":
                    os.open(home / "lock", os.O_RDWR)
                case "lock":
                    with ThreadPoolExecutor() as thread:
                        thread.submit(lock, kind, held[0]).result()
                case "close":
                    os.close(held.pop())
                case "send":
                    with socket.socket(fileno=fds[0]) as peer:
                        socket.send_fds(peer, [b"."], held[:1])
                case "receive":
                    with socket.socket(fileno=fds[0]) as peer:
                        held += socket.recv_fds(peer, 1, 1)[1]
                case "write":
                    os.pwrite(fds[0], b"new", 0)
                case "change":
                    with ThreadPoolExecutor() as thread:
                        thread.submit(os.utime, home / "other").result()
                case _:
                    return
        except OSError as error:
            answer = error.errno or -1
        line.send(b"%d" % answer)


def pair() -> tuple[socket.socket, socket.socket]:
    return socket.socketpair(type=socket.SOCK_SEQPACKET)


@dataclass(eq=False)
class Process:
    line: socket.socket
    pid: int
    parent: "Process | None" = None
    fd_count: int = 0
    has_had: bool = False
    has_received: bool = False
    is_heir: bool = False
    is_young: bool = False
    # The mount must know its parent.
    is_linked: bool = False
    # It has another open file of the locked file.
    is_apart: bool = False
    stays: bool = False
    has_exited: bool = False

    def tell(self, order: str, *fds: int) -> None:
        socket.send_fds(self.line, [order.encode()], fds)

    def answers(self, patience: float) -> bool:
        return bool(select.select([self.line], [], [], patience)[0])

    def answer(self) -> int:
        assert self.answers(STEP_PATIENCE), f"process {self.pid} hangs"
        return int(self.line.recv(99))

    def ask(self, order: str, *fds: int) -> int:
        self.tell(order, *fds)
        return self.answer()

    def lineage(self) -> Iterator["Process"]:
        yield self
        if self.parent:
            yield from self.parent.lineage()

    def shows(self, text: str) -> bool:
        """True if its status has the text, or it is gone."""
        with contextlib.suppress(OSError):
            return text in Path(f"/proc/{self.pid}/status").read_text()
        return True


class World:
    """One lock, and a tree of processes."""

    def __init__(self, name: str, kind: str) -> None:
        self.name, self.kind, self.home = name, kind, HERE / name
        self.home.mkdir()
        for file in ("lock", "other"):
            (self.home / file).touch()
        ours, theirs = pair()
        if os.fork() == 0:
            try:
                os.dup2(theirs.fileno(), 0)
                os.dup2(2, 1)
                os.closerange(3, 1024)
                serve(socket.socket(fileno=0), self.home, kind)
            finally:
                os._exit(0)
        self.all = [Process(ours, int(ours.recv(99)))]
        self.locker: Process | None = None
        self.is_cut = False
        self.story: list[str] = []
        self.files: list[int] = []
        self.writes: list[tuple[Process, bool | None]] = []
        self.waiting: list[Process] = []
        self.truth: list[bytes] = []
        self.fork(self.all[0])
        self.fork(self.all[0])
        self.do(self.all[1], "open")
        self.all[1].fd_count, self.all[1].has_had = 1, True
        self.all[2].is_apart = self.all[2].stays = True

    def ready(self) -> list[Process]:
        return [one for one in self.all if not one.has_exited and one not in self.waiting]

    def do(self, one: Process, order: str, *fds: int) -> None:
        self.story.append(f"{one.pid} {order}")
        answer = one.ask(order, *fds)
        assert answer == 0 or order == "close", (answer, self.story)

    def has_lock(self, one: Process) -> bool:
        return self.locker is not None and (one is self.locker if self.kind == "lockf" else one.fd_count > 0)

    def holds(self, one: Process) -> bool | None:
        """None in a stated race."""
        if self.has_lock(one):
            return True
        for each in one.lineage():
            if not each.parent:
                break
            if each.is_heir and each.parent.has_exited and not each.is_linked:
                return None
            has_closed_and_gone = each.has_exited and each.has_had and not each.fd_count
            is_age_known = self.locker is not None and each in self.locker.lineage()
            if not one.is_heir and has_closed_and_gone and not is_age_known:
                return None
            if not one.is_heir and each.is_young and each.has_received and each.parent.has_had:
                return False if self.kind == "lockf" else None
        return one.is_heir

    def fork(self, one: Process) -> None:
        ours, theirs = pair()
        with theirs:
            self.do(one, "fork", theirs.fileno())
        child = Process(ours, int(ours.recv(99)), one, one.fd_count, is_apart=one.is_apart)
        child.has_had = child.is_linked = one.fd_count > 0
        child.is_heir, child.is_young = one.is_heir or self.has_lock(one), self.locker is not None
        self.story[-1] += f" {child.pid}"
        self.all.append(child)

    def step(self) -> None:
        if not (ready := self.ready()):
            return
        one, other = DICE.choice(ready), DICE.choice(ready)
        may_let_go = not one.stays and any(each.fd_count for each in ready if each is not one)
        match DICE.choice(("fork", "fork", "pass", "close", "close", "exit")):
            case "fork" if len(ready) < PROCESSES_MAX:
                self.fork(one)
            case "pass" if one.fd_count and not other.is_apart:
                for who, order, end in zip((one, other), ("send", "receive"), pair(), strict=True):
                    with end:
                        self.do(who, order, end.fileno())
                other.fd_count += 1
                other.has_had = other.has_received = True
            case "close" if one.fd_count and may_let_go:
                self.do(one, "close")
                one.fd_count -= 1
            case "exit" if may_let_go:
                self.exit(one)

    def exit(self, one: Process) -> None:
        self.story.append(f"{one.pid} exit")
        one.tell("exit")
        one.has_exited = True
        # In an outage, the exit of a writer waits in a close.
        until("an exit", lambda: one.shows("FDSize:\t0\n" if self.is_cut else "State:\tZ"))

    def take_lock(self) -> None:
        self.locker = DICE.choice([one for one in self.ready() if one.fd_count])
        self.locker.stays = self.kind == "lockf"
        self.do(self.locker, "lock")
        self.do(self.all[2], "open apart")

    def open_files(self) -> None:
        for index in range(WRITES_PER_WORLD):
            self.files.append(os.open(self.home / str(index), os.O_WRONLY | os.O_CREAT))
            os.write(self.files[-1], b"old")
            os.fsync(self.files[-1])

    def write(self) -> None:
        if not self.ready():
            return
        one = DICE.choice(self.ready())
        self.story.append(f"{one.pid} write {len(self.writes)}")
        one.tell("write", self.files[len(self.writes)])
        self.writes.append((one, self.holds(one)))
        if one.answers(0.1):
            assert one.answer() == 0, self.story
        else:
            self.waiting.append(one)

    def contents(self) -> list[bytes]:
        return [(THERE / self.name / str(index)).read_bytes() for index in range(len(self.writes))]

    def lose_lock(self) -> None:
        with (THERE / self.name / "lock").open("r+") as file:
            lock(self.kind, file.fileno())
            self.truth = self.contents()

    def expect(self, what: str, found: object, wanted: object) -> None:
        if found != wanted:
            faults.append(f"{self.name}: {what}: {found!r}, not {wanted!r}, after: {', '.join(self.story)}")

    def check_writes(self) -> None:
        while self.waiting:
            one = self.waiting.pop()
            if (answer := one.answer()) and self.holds(one) is False:
                self.expect(f"the write of {one.pid}", answer, 0)
        until("the exits", lambda: all(one.shows("State:\tZ") for one in self.all if one.has_exited))
        for fd in self.files:
            with contextlib.suppress(OSError):
                os.fsync(fd)
        for index, ((one, held), found) in enumerate(zip(self.writes, self.contents(), strict=True)):
            later = self.story[self.story.index(f"{one.pid} write {index}") :]
            if held:
                self.expect(f"file {index} of a holder", found, self.truth[index])
            elif held is False and self.holds(one) is False and f"{one.pid} receive" not in later:
                self.expect(f"file {index} of a bystander", found, b"new")

    def check_change(self, one: Process) -> None:
        holds, answer = self.holds(one), one.ask("change")
        if holds is not None:
            self.expect(f"a change by {one.pid}", answer, errno.EIO if holds else 0)
        if one.parent and not one.parent.has_exited:
            one.is_linked = True

    def check_all(self) -> None:
        for one in self.ready():
            self.check_change(one)
        with contextlib.suppress(OSError):
            self.expect("the locked file", (self.home / "lock").write_text("x"), "EIO")

    def end(self) -> None:
        for one in self.ready():
            if self.has_lock(one):
                self.exit(one)
        until("the end of the fence", lambda: not any(one.ask("change") for one in self.ready()))


def main() -> None:
    HERE.mkdir()
    worlds = [World(f"{kind}-{at}", kind) for at, kind in enumerate(("flock", "flock", "ofd", "lockf") * 2)]

    def play(*acts: Callable[[World], None]) -> None:
        for act in acts:
            for world in worlds:
                act(world)

    def enter(phase: str) -> None:
        print(phase, flush=True)
        sys.stdin.readline()
        for world in worlds:
            world.story.append(phase)
            world.is_cut = phase != "back"

    steps = [World.step] * STEPS
    play(*steps[::2], World.take_lock, *steps, World.open_files)
    enter("cut")
    # The first writes come before the mount doubts its session, and the others after.
    for pause in (4, 0):
        play(*[World.write, *steps[::4]] * (WRITES_PER_WORLD // 2))
        time.sleep(pause)
    enter("lapse")
    with ThreadPoolExecutor(len(worlds)) as threads:
        list(threads.map(World.lose_lock, worlds))
    enter("back")
    play(World.check_writes)
    play(*[World.step, lambda world: world.check_change(DICE.choice(world.ready()))] * STEPS, World.check_all)
    if faults:
        sys.exit(f"{len(faults)} faults:\n" + "\n".join(faults[:8]))
    play(World.end)


main()
