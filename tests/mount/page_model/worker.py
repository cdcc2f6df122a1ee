"""A process that opens, reads, maps and changes the files on one mount at random, and judges each result."""

import contextlib
import errno
import mmap
import os
import random
import resource
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from .board import MOUNT_COUNT, OWN_STOP
from .handle import APPENDING, MODE_NAMES, READ_ONLY, READ_WRITE, WRITE_ONLY, Handle, Reads, inode_of
from .history import FILE_MAX, NAMES, NO_FILE, NO_NAME, PAGE, POOL_STARTS, Change, History, Kind
from .judge import UNDONE_BYTES, Finding, NameWindow, Window, rule_of_sigbus
from .mapping import survive_sigbus
from .tally import Tally

LOOKS = {"read": 3, "pread": 6, "sendfile": 2, "splice": 2, "copy_file_range": 0.3, "load": 5}
LOOKS |= {"fstat": 1, "lseek": 1}
CHANGES = {"write": 6, "extend": 1.5, "append": 1.5, "truncate": 1, "store": 10}
CHANGES_AT_HOME = {"write": 150, "store": 300}
"""These need no server, so they make up most changes of a run."""
CHORES = {"fsync": 0.05, "msync": 0.05, "munmap": 0.1, "close": 0.03, "fadvise": 0.1}
CALLS = [*LOOKS, *CHANGES, *CHORES, "rename", "stat"]
CALLS_OF_MODE = {
    READ_ONLY: {*LOOKS, "munmap", "close", "fadvise"},
    READ_WRITE: {*LOOKS, *CHANGES, *CHORES} - {"append"},
    WRITE_ONLY: {"write", "extend", "truncate", "fsync", "fstat", "lseek"},
    APPENDING: {"append", "truncate", "fsync", "fstat", "lseek"},
}
CALLS_OF_MAPPING = {"load", "store", "msync"}
MODES_OF_CHANGER = (READ_ONLY, WRITE_ONLY, APPENDING, READ_WRITE, READ_WRITE, READ_WRITE)
HANDLE_MAX = 12
LASTING_NAME_COUNT = 2
"""The first names keep their files, so that some descriptors and pages grow old."""
REMOVED_AGE = 500
"""For this many changes, descriptors go on using a file that has lost its name."""
HOME = "home"
VISIT_CHANCE = 0.02
"""How often a reader that stays at home looks at the files of other mounts."""
LONG_AGO = (1_000_000_000, 1_000_000_000)


class Worker:
    def __init__(
        self,
        seed: int,
        seat: int,
        roots: Sequence[Path],
        history: History,
        tally: Tally,
        left_out: set[str],
    ) -> None:
        self.seed = seed
        self.dice = random.Random(f"{seed} worker {seat}")
        self.roots = roots
        self.history = history
        self.tally = tally
        self.mount = tally.mount
        self.left_out = left_out
        self.paths = [str(roots[self.mount] / name) for name in NAMES]
        self.handles: list[Handle] = []
        self.home = roots[self.mount] / f"worker-{seat}"
        self.home.mkdir()
        self.reads = Reads(self.home / "copy")
        self._noticed_fault = 0
        survive_sigbus()

    def make_files(self) -> None:
        for name, path in enumerate(self.paths):
            Path(path).parent.mkdir(exist_ok=True)
            self._rename(NO_NAME, name)

    def run(self, is_reader: bool) -> None:
        """A reader changes nothing, so it is free to read while others wait in their changes."""
        while not self.tally.board.is_ending:
            count = self.history.change_count
            self._turn(is_reader)
            # Readers of cached pages would take the processors from the changes.
            if is_reader:
                time.sleep(self.dice.uniform(0, 0.004 if self.history.change_count > count else 0.02))
        for handle in self.handles.copy():
            self._close(handle)

    def read_all(self) -> None:
        """Reads each file whole, when nothing else runs."""
        for name in range(len(NAMES)):
            if handle := self._open(name, READ_ONLY):
                self._read("pread", handle, 0, FILE_MAX, "last read")
                self._close(handle)

    def _turn(self, is_reader: bool) -> None:
        self.history.replay()
        self._retire_handles()
        self._read_while_stopped()
        mode = READ_ONLY if is_reader else self.dice.choice(MODES_OF_CHANGER)
        names = range(len(NAMES))
        roll = self.dice.random()
        if self._stays_home() and not (is_reader and roll < VISIT_CHANCE):
            own = names[self.mount :: MOUNT_COUNT]
            inodes = [self.history.names[name] for name in own]
            self._use(mode, own, [handle for handle in self.handles if handle.inode in inodes])
        elif roll < 0.03 and not is_reader and "rename" not in self.left_out:
            self._rename_some()
        elif roll > 0.95 and "stat" not in self.left_out:
            self._stat(self.dice.choice(names))
        else:
            self._use(mode, names, self.handles)

    def _stays_home(self) -> bool:
        """At home, a mount gathers the claims, pages and buffered data that the next era takes from it."""
        board = self.tally.board
        return board.era % 2 == 1 and not board.fault & 1 and HOME not in self.left_out

    def _use(self, mode: int, names: range, handles: list[Handle]) -> None:
        """Takes one of the open descriptors, or opens one of the names."""
        handles = [handle for handle in handles if handle.mode == mode]
        if handles and self.dice.random() < 0.85:
            return self._burst(self.dice.choice(handles))
        name = self.dice.choice(names)
        if mode == READ_WRITE and not self._may_open_read_write(self.history.names[name]):
            return
        if mode == READ_ONLY and self.dice.random() < 0.8:
            self._make_old(name)
        if handle := self._open(name, mode):
            self._burst(handle)

    def _may_open_read_write(self, inode: int) -> bool:
        """No mount, one or all may. So pages are shared, exclusive to one mount, and fought over."""
        draw = hash((self.seed, inode, self.tally.board.era // 3)) >> 8
        return draw % (MOUNT_COUNT + 4) in (self.mount, MOUNT_COUNT, MOUNT_COUNT + 1)

    def _retire_handles(self) -> None:
        self.history.forget_removed(REMOVED_AGE)
        for handle in self.handles.copy():
            is_barred = handle.mode == READ_WRITE and not self._may_open_read_write(handle.inode)
            is_spent = handle.turns_left <= 0 or handle.is_broken()
            if is_barred or is_spent or handle.inode not in self.history.files:
                self._close(handle)
        if len(self.handles) >= HANDLE_MAX:
            self._close(min(self.handles, key=lambda handle: handle.turns_left))

    def _read_while_stopped(self) -> None:
        """A busy worker would block in a stopped mount before the others have changed anything."""
        board = self.tally.board
        fault = board.fault
        if fault == self._noticed_fault or not fault & 1 or board.situation(self.mount, fault) != OWN_STOP:
            return
        self._noticed_fault = fault
        self.tally.begin("sleep")
        time.sleep(self.dice.uniform(0, 1.2))
        readable = [handle for handle in self.handles if handle.mode == READ_ONLY]
        self.dice.shuffle(readable)
        for call in self.dice.sample(list(LOOKS), 3):
            for handle in readable:
                self._call(call, handle)

    def _burst(self, handle: Handle) -> None:
        """Several calls on one descriptor, because only the first has to fetch the file from other mounts."""
        handle.turns_left -= 1
        is_home = self._stays_home()
        weights = LOOKS | CHANGES | CHORES | (CHANGES_AT_HOME if is_home else {})
        calls = [call for call in weights if call in CALLS_OF_MODE[handle.mode]]
        count = self._length(200 if is_home and "write" in calls else 16)
        for call in self.dice.choices(calls, [weights[call] for call in calls], k=count):
            self._call(call, handle)
            if self._stays_home() != is_home:
                return

    def _call(self, call: str, handle: Handle) -> None:
        is_possible = not handle.is_broken() and (call in CALLS_OF_MAPPING or not handle.is_only_mapped)
        if call in self.left_out or not is_possible:
            return
        if call in CHANGES:
            self._change(call, handle)
        elif call in CHORES:
            self._chore(call, handle)
        elif call in ("fstat", "lseek"):
            self._ask_length(call, handle)
        else:
            self._read(call, handle, *self._range_to_read(handle), f"{call}, {MODE_NAMES[handle.mode]}")

    def _length(self, most: int) -> int:
        """From 1 to `most`, with each order of magnitude as likely as the others."""
        return min(int((most + 1) ** self.dice.random()), most)

    def _position(self, most: int) -> int:
        position = self.dice.randint(0, most)
        return position // PAGE * PAGE if self.dice.random() < 0.2 else position

    def _range_to_read(self, handle: Handle) -> tuple[int, int]:
        """Prefers the place of a late change, and the end of the file."""
        file = self.history.files[handle.inode]
        roll = self.dice.random()
        if roll < 0.2:
            return 0, FILE_MAX
        if roll < 0.5:
            middle = file.past[-self._length(min(len(file.past), 20))].start
        else:
            middle = len(file.content) if roll < 0.7 else self._position(len(file.content))
        start = max(middle - self._length(2 * PAGE), 0)
        return start, min(middle + self._length(4 * PAGE), FILE_MAX)

    def _read(self, call: str, handle: Handle, start: int, end: int, label: str) -> None:
        if call == "load":
            end = min(end, len(self.history.files[handle.inode].content))
            if start >= end:
                return
        self.tally.begin(label)
        window = Window(self.history, self.mount, handle.inode, start, end)
        switch_count = _switch_count()
        try:
            if call == "load":
                data = handle.mapping().load(start, end)
            else:
                data = getattr(self.reads, call)(handle.fd, start, end - start)
        except OSError as error:
            window.close()
            return self.tally.end(Finding(_failed(error).rule, window.story(str(error))))
        has_waited = _switch_count() != switch_count
        window.close()
        finding = window.judge_load(data) if data is None or call == "load" else window.judge_read(data)
        if finding and not self.tally.excuses(finding) and self._is_undone(finding):
            finding.rule = UNDONE_BYTES
        self.tally.end(finding, has_waited)

    def _is_undone(self, finding: Finding) -> bool:
        """True if even a direct read on the mount that made the missed change lacks its byte."""
        missed, position = finding.missed, finding.position
        if missed is None or not self.history.try_lock(missed.inode, position, position + 1):
            return False
        with contextlib.ExitStack() as cleanup, contextlib.suppress(OSError, ValueError):
            cleanup.callback(self.history.unlock)
            self.history.replay()
            right = self.history.files[missed.inode].content[position : position + 1]
            name = NAMES[self.history.names.index(missed.inode)]
            fd = os.open(self.roots[missed.mount] / name, os.O_RDONLY | os.O_DIRECT)
            cleanup.callback(os.close, fd)
            page = cleanup.enter_context(mmap.mmap(-1, PAGE))
            os.preadv(fd, [page], position // PAGE * PAGE)
            return bool(right) and inode_of(fd) == missed.inode and page[position % PAGE] != right[0]
        return False

    def _ask_length(self, call: str, handle: Handle) -> None:
        self.tally.begin(call)
        window = Window(self.history, self.mount, handle.inode, 0, 0)
        switch_count = _switch_count()
        try:
            length = os.fstat(handle.fd).st_size if call == "fstat" else os.lseek(handle.fd, 0, os.SEEK_END)
        except OSError as error:
            return self.tally.end(_failed(error))
        has_waited = _switch_count() != switch_count
        window.close()
        self.tally.end(window.judge_length(length), has_waited)

    def _change(self, call: str, handle: Handle) -> None:
        """Does nothing if another worker is changing the chosen bytes."""
        file = self.history.files[handle.inode]
        planned_len = len(file.content)
        start, end = self._range_to_change(call, handle.inode, planned_len)
        resizes = call not in ("write", "store")
        locked = (min(start, planned_len), FILE_MAX + 1) if resizes else (start, end)
        if (start >= end and call != "truncate") or not self.history.try_lock(handle.inode, *locked):
            return
        self.history.replay()
        old_len = len(file.content)
        if old_len == planned_len or (not resizes and end <= old_len):
            if file.past[-1].mount != self.mount:
                self.tally.note_taken()
            kind = Kind.WRITE if call == "extend" else Kind[call.upper()]
            change = self._describe(kind, handle.inode, start, end, old_len, end if resizes else old_len)
            self._logged(call, change, lambda: self._carry_out(change, handle))
        self.history.unlock()

    def _range_to_change(self, call: str, inode: int, length: int) -> tuple[int, int]:
        limit = _len_max(inode)
        if call == "truncate":
            near = min(max(length + self.dice.choice((-1, 1)) * self._length(PAGE), 0), limit)
            start = self.dice.choice((near, self._position(limit), self._position(length), 0))
            return start, start
        if call in ("write", "store"):
            start = self._position(length)
            return start, min(start + self._length(limit if call == "write" else 2 * PAGE), length)
        start = length
        if call == "extend":
            start = max(length + self.dice.choice((-1, 0, 1)) * self._length(2 * PAGE), 0)
        return start, min(max(start, length) + self._length(limit // 2), limit)

    def _describe(self, kind: Kind, inode: int, start: int, end: int, old_len: int, new_len: int) -> Change:
        pool_start = self.dice.randrange(POOL_STARTS)
        return Change(kind, self.mount, inode, start, end, old_len, new_len, pool_start, time.monotonic())

    def _logged(self, call: str, change: Change, act: Callable[[], Finding | None]) -> None:
        """An error ends the run, because the history cannot tell what the change has done."""
        self.tally.begin(call)
        self.history.log(change, has_returned=False)
        try:
            finding = act()
        except OSError as error:
            self.tally.end(_failed(error))
            raise
        self.history.log(change, has_returned=True)
        self.tally.end(finding)

    def _carry_out(self, change: Change, handle: Handle) -> Finding | None:
        data = change.data()
        if change.kind == Kind.TRUNCATE:
            os.ftruncate(handle.fd, change.new_len)
        elif change.kind == Kind.APPEND:
            _expect_whole(os.write(handle.fd, data), data)
        elif change.kind == Kind.WRITE:
            _expect_whole(os.pwrite(handle.fd, data, change.start), data)
        elif not handle.mapping().store(change.start, data):
            # The history has the bytes, so the file must get them.
            fd = os.open(handle.path(), os.O_WRONLY)
            _expect_whole(os.pwrite(fd, data, change.start), data)
            os.close(fd)
            rule = rule_of_sigbus(self.history.files[change.inode], change.end, self.mount)
            return Finding(rule, f"inode {change.inode} of {change.old_len} bytes: {change}")
        return None

    def _chore(self, call: str, handle: Handle) -> None:
        """Makes a call that must change nothing that anybody sees."""
        chores: dict[str, Callable[[], object]] = {
            "fsync": lambda: os.fsync(handle.fd),
            "msync": lambda: handle.mapping().sync(),
            "munmap": handle.unmap,
            "close": handle.keep_only_mapping,
            "fadvise": lambda: os.posix_fadvise(handle.fd, 0, 0, os.POSIX_FADV_DONTNEED),
        }
        self._must_succeed(call, chores[call])

    def _must_succeed(self, call: str, act: Callable[[], object]) -> None:
        self.tally.begin(call)
        try:
            act()
        except OSError as error:
            return self.tally.end(_failed(error))
        self.tally.end()

    def _make_old(self, name: int) -> None:
        """A mount caches only files at rest. The time is always the same, so it betrays no change."""

        def set_times() -> None:
            with contextlib.suppress(FileNotFoundError):
                os.utime(self.paths[name], LONG_AGO)

        self._must_succeed("utime", set_times)

    def _open(self, name: int, mode: int) -> Handle | None:
        self.tally.begin("open")
        window = NameWindow(self.history, name)
        try:
            handle = Handle(self.paths[name], mode, self._length(3000))
        except OSError as error:
            self.tally.end(window.judge(NO_FILE) if error.errno == errno.ENOENT else _failed(error))
            return None
        finding = window.judge(handle.inode)
        self.tally.end(finding)
        self.handles.append(handle)
        return None if finding else handle

    def _close(self, handle: Handle) -> None:
        self.handles.remove(handle)
        self._must_succeed("close", handle.close)

    def _stat(self, name: int) -> None:
        self.tally.begin("stat")
        window = NameWindow(self.history, name)
        try:
            inode = os.stat(self.paths[name]).st_ino
        except FileNotFoundError:
            inode = NO_FILE
        except OSError as error:
            return self.tally.end(_failed(error))
        self.tally.end(window.judge(inode))

    def _rename_some(self) -> None:
        """Moves a file over another name, or puts a new file there."""
        if not self.history.try_lock(NO_FILE, 0, 1):
            return
        self.history.replay()
        names = self.history.names
        source, target = self.dice.sample(range(LASTING_NAME_COUNT, len(NAMES)), 2)
        if NO_FILE in names:
            target = names.index(NO_FILE)
        is_move = names[source] != NO_FILE and self.dice.random() < 0.5
        self._rename(source if is_move else NO_NAME, target)
        self.history.unlock()

    def _rename(self, source: int, target: int) -> None:
        path, inode = (
            self._create() if source == NO_NAME else (self.paths[source], self.history.names[source])
        )
        change = self._describe(Kind.RENAME, inode, source, target, 0, 0)
        self._logged("rename", change, lambda: os.rename(path, self.paths[target]))

    def _create(self) -> tuple[str, int]:
        self.tally.begin("create")
        path = str(self.home / "new")
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        inode = inode_of(fd)
        length = self._position(_len_max(inode))
        change = self._describe(Kind.CREATE, inode, 0, length, 0, length)
        self._logged("create", change, lambda: _expect_whole(os.write(fd, change.data()), change.data()))
        os.close(fd)
        return path, inode


def _len_max(inode: int) -> int:
    """Most files are small, so that calls meet in their pages."""
    return (3 * PAGE, 10 * PAGE, 6 * PAGE, FILE_MAX, PAGE + 100)[inode % 5]


def _switch_count() -> int:
    """A call that asks the daemon leaves the processor."""
    usage = resource.getrusage(resource.RUSAGE_THREAD)
    return usage.ru_nvcsw + usage.ru_nivcsw


def _expect_whole(count: int, data: bytes) -> None:
    if count != len(data):
        raise OSError(errno.EIO, f"only {count} of {len(data)} bytes were written")


def _failed(error: OSError) -> Finding:
    return Finding(f"error {errno.errorcode.get(error.errno or 0)}", str(error))
