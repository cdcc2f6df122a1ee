"""Processes map files in many ways, and one of them loses a lock on another file.

Arguments: a new directory, and its path on another mount.
The test makes the outage when this program prints `lapse` and `back`, and answers with a line.
A story yields for the outage, in which the other mount writes `newer` under the lock.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import re
import signal
import socket
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from pykit.waiting import STEP_PATIENCE, Failure, until

HERE, THERE = Path(sys.argv[1]), Path(sys.argv[2])
UNMAP_WAITS = [int(number) for number in re.findall(r"\d+", os.uname().release)[:2]] >= [6, 16]
LIBC = ctypes.CDLL(None, use_errno=True)
LIBC.mmap.restype = ctypes.c_void_p
LEN = ctypes.c_size_t(mmap.PAGESIZE)


def checked(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), "")


def peek(address: int) -> None:
    """Fails with EFAULT where a load would raise SIGBUS."""
    ends = os.pipe()
    try:
        os.write(ends[1], (ctypes.c_char * 1).from_address(address))
    finally:
        for end in ends:
            os.close(end)


def serve(line: socket.socket, home: Path, kind: str) -> None:
    """Answers each order with an errno. It maps through libc, because `mmap.mmap` keeps a descriptor."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    fd = lock = address = 0
    while True:
        order, fds, _, _ = socket.recv_fds(line, 99, 1)
        answer = 0
        try:
            match order.decode():
                case "fork" if os.fork() == 0:
                    line.close()
                    line = socket.socket(fileno=fds[0])
                    answer = os.getpid()
                case "fork":
                    os.close(fds[0])
                case "open" | "open-to-read" as how:
                    flags = os.O_RDWR if how == "open" else os.O_RDONLY
                    with ThreadPoolExecutor() as thread:
                        fd = thread.submit(os.open, home / "state", flags).result()
                case "send":
                    socket.send_fds(socket.socket(fileno=fds[0]), [b"."], [fd])
                case "receive":
                    fd = socket.recv_fds(socket.socket(fileno=fds[0]), 1, 1)[1][0]
                case "close":
                    os.close(fd)
                case "map" | "view" as how:
                    access = mmap.PROT_READ | (mmap.PROT_WRITE if how == "map" else 0)
                    address = LIBC.mmap(None, LEN, access, mmap.MAP_SHARED, fd, ctypes.c_long(0))
                    ctypes.string_at(address, 1)
                case "store":
                    ctypes.memmove(address, b"later", 5)
                case "store-beside":
                    ctypes.memmove(address + 5, b"!", 1)
                case "commit":
                    fcntl.lockf(fd, fcntl.LOCK_EX)
                    ctypes.memmove(address, b"later", 5)
                    fcntl.lockf(fd, fcntl.LOCK_UN)
                case "peek":
                    peek(address)
                case "protect":
                    checked(LIBC.mprotect(ctypes.c_void_p(address), LEN, mmap.PROT_READ))
                case "sync":
                    ms_sync = 4
                    checked(LIBC.msync(ctypes.c_void_p(address), LEN, ms_sync))
                case "unmap":
                    checked(LIBC.munmap(ctypes.c_void_p(address), LEN))
                case "lock":
                    lock = os.open(home / "lock", os.O_RDWR)
                    getattr(fcntl, kind)(lock, fcntl.LOCK_EX)
                case "unlock":
                    getattr(fcntl, kind)(lock, fcntl.LOCK_UN)
                case "close-lock":
                    os.close(lock)
                case _:
                    return
        except OSError as error:
            answer = error.errno or -1
        line.send(b"%d" % answer)


class Process:
    def __init__(self, line: socket.socket) -> None:
        line.settimeout(STEP_PATIENCE)
        self.line = line
        self.pid = 0

    def ask(self, order: str, *fds: int) -> int:
        socket.send_fds(self.line, [order.encode()], fds)
        return int(self.line.recv(99))

    def do(self, orders: str, *fds: int) -> "Process":
        for order in orders.split():
            answer = self.ask(order, *fds)
            assert answer == 0, f"{order}: {os.strerror(answer)}"
        return self

    def is_refused(self) -> None:
        assert self.ask("sync") == errno.EIO, "msync reports no loss"

    def loses_its_page(self) -> None:
        until("the loss of the page", lambda: self.ask("peek") == errno.EFAULT)

    def fork(self) -> "Process":
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            self.do("fork", theirs.fileno())
        child = Process(ours)
        child.pid = int(ours.recv(99))
        return child

    def exit(self) -> None:
        self.line.send(b"exit")
        until("an exit", self.has_ended)

    def has_ended(self) -> bool:
        try:
            return "State:\tZ" in Path(f"/proc/{self.pid}/status").read_text()
        except OSError:
            return True


Story = Iterator[bytes | None]
"""Its second value is what the file must begin with in the end."""


def inherited(root: Process) -> Story:
    worker = root.do("open map close").fork().do("lock")
    yield None
    worker.do("store").is_refused()
    yield b"newer"


def mapped_twice(root: Process) -> Story:
    """The kernel writes the pages back through the open file of the last mapper."""
    worker = root.fork().do("open map lock")
    root.do("open map")
    yield None
    worker.do("store protect").is_refused()
    yield b"newer"


def received(root: Process) -> Story:
    worker = root.fork()
    one, other = socket.socketpair()
    root.do("open").do("send", one.fileno())
    worker.do("receive", other.fileno()).do("map close lock")
    yield None
    worker.do("store unmap")
    yield b"newer"


def heir_exits(root: Process) -> Story:
    worker = root.do("open map close").fork().do("lock")
    heir = worker.fork()
    worker.do("unmap")
    yield None
    heir.do("store").exit()
    yield b"newer"


def orphan(root: Process) -> Story:
    launcher = root.fork().do("open map close")
    daemon = launcher.fork()
    launcher.exit()
    daemon.do("lock")
    yield None
    daemon.do("store").exit()
    yield b"newer"


def unlocks_first(root: Process) -> Story:
    worker = root.do("open map close").fork().do("lock")
    yield None
    worker.do("store unlock").is_refused()
    worker.do("lock store-beside sync")
    yield b"newer!"


def closes_first(root: Process) -> Story:
    worker = root.do("open map close").fork().do("lock")
    yield None
    worker.do("store").ask("close-lock")
    worker.is_refused()
    yield b"newer"


def buffered(root: Process) -> Story:
    worker = root.do("open map close").fork().do("lock store unmap")
    yield None
    worker.exit()
    yield b"newer"


def stranger(root: Process) -> Story:
    job = root.fork().do("lock open-to-read view")
    root.do("open map store sync")
    yield None
    root.do("store sync store-beside")
    job.do("unlock")
    root.do("sync")
    yield b"later!"


def opener_only_locks(root: Process) -> Story:
    worker = root.do("open map").fork()
    root.do("unmap lock")
    yield None
    worker.do("store sync")
    yield b"later"


def refused_bytes_stay_out(root: Process) -> Story:
    worker = root.do("open map close").fork().do("lock")
    yield None
    worker.do("store unmap")
    root.loses_its_page()
    root.is_refused()
    until("a store beside the refused one", lambda: root.do("store-beside").ask("sync") == 0)
    yield b"newer!"


def shares_with_a_holder(root: Process) -> Story:
    """Like SQLite with the index of its WAL, the root changes the page under a lock, and never syncs it."""
    holder = root.fork().do("open map lock")
    root.do("open map")
    yield None
    root.ask("commit")
    root.loses_its_page()
    holder.is_refused()
    assert root.ask("peek") == errno.EFAULT, "the sync of another opener brings the older bytes back"
    root.is_refused()
    root.do("peek")
    yield b"newer"


def begin(story: Callable[[Process], Story], name: str, kind: str) -> Story:
    (HERE / name).mkdir()
    (HERE / name / "lock").touch()
    with (HERE / name / "state").open("wb", buffering=0) as state:
        state.write(b"first.")
        os.fsync(state)
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if os.fork() == 0:
        try:
            os.dup2(theirs.fileno(), 0)
            os.dup2(2, 1)
            os.closerange(3, 1024)
            serve(socket.socket(fileno=0), HERE / name, kind)
        finally:
            os._exit(0)
    running = story(Process(ours))
    next(running)
    return running


def take_over(name: str, kind: str) -> None:
    with (THERE / name / "lock").open("r+") as lock:
        getattr(fcntl, kind)(lock, fcntl.LOCK_EX)
        with (THERE / name / "state").open("r+b", buffering=0) as state:
            state.write(b"newer")
            os.fsync(state)


def enter(phase: str) -> None:
    print(phase, flush=True)
    sys.stdin.readline()


def main() -> None:
    HERE.mkdir()
    stories = [opener_only_locks, refused_bytes_stay_out] if UNMAP_WAITS else []
    stories += [inherited, mapped_twice, received, heir_exits, orphan, stranger, unlocks_first, closes_first]
    stories.append(shares_with_a_holder)
    # Its store should still be in memory at the outage.
    stories.append(buffered)
    plan = [(story, f"{story.__name__}-{kind}", kind) for story in stories for kind in ("flock", "lockf")]
    running = {name: begin(story, name, kind) for story, name, kind in plan}
    enter("lapse")
    for _, name, kind in plan:
        take_over(name, kind)
    enter("back")
    faults = []
    for name, story in running.items():
        try:
            wanted = next(story)
            found = (THERE / name / "state").read_bytes()
            assert wanted and found.startswith(wanted), f"{found!r}, not {wanted!r}"
        except (AssertionError, Failure) as error:
            faults.append(f"{name}: {error}")
    sys.exit("\n".join(faults) or None)


main()
