"""A writer that notes each acknowledged fsync outside the cluster, and goes on after an error."""

import itertools
import os
import random
import sys
import time
from pathlib import Path

from databases.load import Load
from pykit.waiting import Failure

PAGE, PAGES = 4096, 8192
KINDS = ("files", "pages")
"""New files go into blocks. Pages of one open file go into the journal."""


def planned(name: str, number: int) -> tuple[str, int, bytes]:
    """The file, offset and bytes of a write. No two writes overlap."""
    source = random.Random(f"{name} {number}")
    if name.startswith("pages"):
        return "table", number * PAGE, source.randbytes(PAGE)
    return str(number), 0, source.randbytes(source.choice((500, 20_000, 300_000)))


def sync_directory(path: Path) -> None:
    directory = os.open(path, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


class Writer(Load):
    def create(self) -> None:
        directory = self.mount / self.name
        directory.mkdir()
        with (directory / "table").open("wb") as table:
            table.truncate(PAGES * PAGE)
            os.fsync(table)
        sync_directory(directory)
        sync_directory(self.mount)

    def write(self) -> None:
        self.spawn(sys.executable, "-u", "-m", __name__, self.mount / self.name, self.ledger)

    def recover(self) -> None:
        writes = ((line, *planned(self.name, int(line.split()[0]))) for line in self.acknowledged())
        stored = []
        for name, of_file in itertools.groupby(writes, key=lambda write: write[1]):
            try:
                contents = (self.mount / self.name / name).read_bytes()
            except OSError as error:
                raise Failure(f"{self.name} has lost its file {name}: {error}") from error
            stored += [line for line, _, offset, data in of_file if contents.startswith(data, offset)]
        self.expect_stored(stored)

    def times_since(self, moment: float) -> list[float]:
        return [when for line in self.acknowledged() if (when := float(line.split()[1])) > moment]

    def pause_since(self, moment: float) -> float:
        return max(end - start for start, end in itertools.pairwise([moment, *self.times_since(moment)]))

    def errors(self) -> list[str]:
        return self.log.read_text().splitlines()


def write_for_ever(directory: Path, ledger: Path) -> None:
    writes = ((number, *planned(directory.name, number)) for number in itertools.count())
    with ledger.open("a", buffering=1) as notes:
        while True:
            try:
                for name, of_file in itertools.groupby(writes, key=lambda write: write[1]):
                    with open(os.open(directory / name, os.O_WRONLY | os.O_CREAT, 0o644), "wb") as file:
                        sync_directory(directory)
                        for number, _, offset, data in of_file:
                            if os.pwrite(file.fileno(), data, offset) != len(data):
                                raise OSError("short write")
                            os.fsync(file)
                            print(number, time.monotonic(), file=notes)
                            time.sleep(0.05)
            except OSError as error:
                print(time.strftime("%T", time.gmtime()), error)
                time.sleep(0.5)


if __name__ == "__main__":
    write_for_ever(Path(sys.argv[1]), Path(sys.argv[2]))
