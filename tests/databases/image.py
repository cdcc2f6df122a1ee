"""A qcow2 image with cache=none. As a program, this module drives qemu-io until its first error.

Each write follows from its number, so the length of the ledger tells what the image must contain.
"""

import itertools
import random
import subprocess
import sys
import time
from pathlib import Path

from pykit.processes import run
from pykit.waiting import PATIENCE, Failure, eventually

from .load import Load

PAGE = 4096
PAGES = 8192
HOT_PAGES = 256
"""Half of the writes go to these pages and overlap. The others make the image grow."""
PAUSE = 0.1
ONLY_LEAKS = 3
"""The exit code of `qemu-img check` for unused clusters, which a crash leaves on any disk."""


def planned(number: int) -> tuple[range, int]:
    """The pages of a write, and the byte that fills them."""
    dice = random.Random(number)
    count = dice.choice((1, 1, 1, 2, 2, 4, 16, 64))
    first = dice.randrange(dice.choice((HOT_PAGES, PAGES)) - count)
    return range(first, first + count), 1 + number % 255


def model_after(writes: int) -> dict[int, int]:
    """The byte that fills each written page."""
    return {page: byte for pages, byte in map(planned, range(writes)) for page in pages}


def wrong_pages(contents: bytes, acknowledged: int) -> list[int]:
    """Any part of the next write may have arrived too."""
    models = model_after(acknowledged), model_after(acknowledged + 1)
    return [
        page
        for page in range(PAGES)
        if sum(
            contents.count(byte, page * PAGE, (page + 1) * PAGE)
            for byte in {model.get(page, 0) for model in models}
        )
        != PAGE
    ]


class Image(Load):
    def path(self) -> Path:
        return self.mount / self.name / "disk.qcow2"

    def create(self) -> None:
        self.path().parent.mkdir()
        run("qemu-img", "create", "-f", "qcow2", self.path(), str(PAGES * PAGE))
        run("sync", self.path(), self.path().parent, self.mount)

    def recover(self) -> None:
        # The locks of a dead mount last until its session lapses.
        eventually(lambda: run("qemu-img", "info", self.path()))
        command = ["qemu-img", "check", "-f", "qcow2", str(self.path())]
        check = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE)
        if check.returncode not in (0, ONLY_LEAKS):
            raise Failure(f"the image is corrupt: {check.stdout}{check.stderr}")
        raw = self.log.with_suffix(".raw")
        run("qemu-img", "convert", "-O", "raw", self.path(), raw)
        if wrong := wrong_pages(raw.read_bytes(), len(self.acknowledged())):
            raise Failure(f"the image has {len(wrong)} wrong pages, such as {wrong[:5]}: see {raw}")

    def write(self) -> None:
        self.spawn(sys.executable, "-m", __name__, self.path(), self.ledger)


def main(path: Path, ledger: Path) -> None:
    command = ["qemu-io", "--format=qcow2", "--cache=none", "--aio=native", str(path)]
    qemu = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)

    def transfer(verb: str, byte: int, page: int, count: int) -> None:
        assert qemu.stdin and qemu.stdout
        size = count * PAGE
        qemu.stdin.write(f"{verb} -P {byte} {page * PAGE} {size}\n")
        if f" {size}/{size} bytes" not in (answer := qemu.stdout.readline()):
            raise Failure(f"{verb} of page {page}: {answer}")
        qemu.stdout.readline()  # the line with the speed

    first = ledger.read_text().count("\n")
    model = model_after(first)
    with ledger.open("a", buffering=1) as notes:
        for number in itertools.count(first):
            pages, byte = planned(number)
            # An overwrite would hide a loss. The first write repeats one that may have arrived in part.
            if number != first:
                for old, group in itertools.groupby(pages, lambda page: model.get(page, 0)):
                    alike = list(group)
                    transfer("read", old, alike[0], len(alike))
            # A write with FUA flushes the image, and prints an error, which the command `flush` does not.
            transfer("write -f", byte, pages.start, len(pages))
            notes.write(f"{number}\n")
            model.update(dict.fromkeys(pages, byte))
            time.sleep(PAUSE)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
