"""Writers that sync each write, and the record of what was acknowledged.

The record stays in the test's process, which no fault touches. Each writer has its own files, and at most
one write whose outcome is unknown.
"""

import hashlib
import itertools
import random
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from pykit.waiting import PATIENCE, Failure, until

from . import files
from .files import Write
from .guest import Caller

PAGE = 4096
MIB = 1 << 20


def appends(dice: random.Random) -> Iterator[Write]:
    offset = 0
    while True:
        length = dice.randint(1, 20_000)
        yield Write("log", offset, length, dice.getrandbits(64))
        offset += length


def overwrites(dice: random.Random) -> Iterator[Write]:
    yield Write("table", 0, MIB, dice.getrandbits(64))
    while True:
        yield Write("table", dice.randrange(0, MIB, PAGE), PAGE, dice.getrandbits(64))


def saves(dice: random.Random) -> Iterator[Write]:
    """The lengths reach from an inline file to one of two blocks."""
    lengths = itertools.cycle((100, 300_000, 30_000, 5 * MIB, 3_000, 100_000, MIB, 200_000))
    for number, length in enumerate(lengths):
        yield Write(f"saved-{number}", 0, length, dice.getrandbits(64), is_save=True)


class Writer:
    def __init__(self, writes: Iterator[Write], pause: float) -> None:
        self.contents: dict[str, bytearray] = {}
        self.count = 0
        self.longest = 0.0
        self.error: Exception | None = None
        self._writes = writes
        self._pause = pause
        self._unknown: Write | None = None

    def run(self, call: Caller, directory: Path, stop: threading.Event) -> None:
        deadline = time.monotonic() + 2 * PATIENCE
        try:
            while not stop.wait(self._pause) and time.monotonic() < deadline:
                self._unknown = next(self._writes)
                self.settle(call, directory)
        except (OSError, Failure) as error:
            self.error = error

    def settle(self, call: Caller, directory: Path) -> None:
        """Stores the write whose outcome is unknown. That changes no byte outside its range."""
        if write := self._unknown:
            began = time.monotonic()
            call(files.store, directory, write)
            self.longest = max(self.longest, time.monotonic() - began)
            content = self.contents.setdefault(write.name, bytearray())
            content[write.offset : write.offset + write.length] = write.content()
            self.count += 1
            self._unknown = None


class Ledger:
    def __init__(self, dice: random.Random) -> None:
        kinds = ((appends, 0.01), (overwrites, 0.01), (saves, 0.3))
        self._writers = [Writer(kind(random.Random(dice.random())), pause) for kind, pause in kinds]
        self._extra: dict[str, bytearray] = {}
        self._stop = threading.Event()
        self._threads: list[threading.Thread] = []

    def start(self, call: Caller, directory: Path) -> None:
        self._stop.clear()
        self._threads.clear()
        for writer in self._writers:
            writer.error = None
            writer.longest = 0
            thread = threading.Thread(target=writer.run, args=(call, directory, self._stop), daemon=True)
            thread.start()
            self._threads.append(thread)

    def store(self, call: Caller, directory: Path, name: str) -> None:
        """Saves one small file, beside the writers."""
        write = Write(name, 0, 100, seed=len(self._extra), is_save=True)
        call(files.store, directory, write)
        self._extra[name] = bytearray(write.content())

    def advance(self, count: int = 4) -> None:
        """Waits until each writer has made this many more writes. None may fail."""
        goals = [(writer, writer.count + count) for writer in self._writers]

        def are_reached() -> bool:
            self.expect_no_error()
            return all(writer.count >= goal for writer, goal in goals)

        until("the writers", are_reached, PATIENCE)

    def stop(self) -> None:
        self._stop.set()
        until("the end of the writers", lambda: not any(each.is_alive() for each in self._threads), PATIENCE)

    def expect_no_error(self) -> None:
        if errors := [writer.error for writer in self._writers if writer.error]:
            raise Failure(f"writes have failed: {errors}")

    def longest_write(self) -> float:
        """Seconds, since `start`."""
        return max(writer.longest for writer in self._writers)

    def verify(self, call: Caller, directory: Path) -> str:
        """Completes the interrupted writes, and compares all files. Returns how much that was."""
        for writer in self._writers:
            writer.settle(call, directory)
        contents = {name: content for writer in self._writers for name, content in writer.contents.items()}
        contents |= self._extra
        expected = {name: hashlib.sha256(content).hexdigest() for name, content in contents.items()}
        found = call(files.digests, directory)
        if wrong := sorted({name for name, _ in expected.items() ^ found.items()}):
            raise Failure(f"these files in {directory} differ from the acknowledged writes: {wrong}")
        count = len(self._extra) + sum(writer.count for writer in self._writers)
        return (
            f"{count} synced writes, {sum(map(len, contents.values())) / MIB:.1f} MiB in {len(found)} files"
        )
