"""Measures the live heap of a running program, from the table of pages that mimalloc keeps.

Resident memory also has the free room in each thread's pages, which can take over an hour to level off. This
module depends on `mi_page_t` in mimalloc 3, and fails if it finds no pages.
"""

import mmap
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple

AREA_LEN = 256 << 20
"""Each aligned area of an arena begins with a table that describes its pages."""
ENTRY = struct.Struct("<8xQ16xQH6xQ2xH4xQ56x")
"""`page_start`, `block_size`, `xused`, `self`, `reserved` and `xthread_free`."""
TABLE_LEN = 4096 * ENTRY.size
OWNER_BITS = 3
"""These bits of `xthread_free` are no part of its address."""
IS_HELD = bytes(byte >> 6 != 0 for byte in range(256))
"""For the last byte of an entry in /proc/PID/pagemap: whether its page is resident or swapped out."""


class Page(NamedTuple):
    addresses: range
    live_len: int


def live_mib(proc: Path) -> float:
    """The allocations of a process. The untouched parts of large ones are left out."""
    with (proc / "mem").open("rb", 0) as memory, (proc / "pagemap").open("rb", 0) as pagemap:
        pages = [page for area in _areas(proc) for page in _pages(memory, area)]
        if not pages:
            raise LookupError(f"{proc} has no pages of mimalloc: adapt {__name__} to the version in use")
        return sum(min(page.live_len, _held_len(pagemap, page.addresses)) for page in pages) / 2**20


def _areas(proc: Path) -> Iterator[int]:
    for line in (proc / "maps").read_text().splitlines():
        addresses, rights = line.split()[:2]
        start, end = (int(address, 16) for address in addresses.split("-"))
        if rights == "rw-p":
            yield from range(start + -start % AREA_LEN, end - TABLE_LEN, AREA_LEN)


def _pages(memory: BinaryIO, area: int) -> Iterator[Page]:
    for number, entry in enumerate(ENTRY.iter_unpack(_read(memory, area, TABLE_LEN))):
        start, block_len, used, own_address, count, first_freed = entry
        if own_address == area + number * ENTRY.size and block_len and used:
            blocks = range(start, start + block_len * count, block_len)
            # Blocks that other threads have freed still count as used.
            freed = _list_len(memory, first_freed & ~OWNER_BITS, blocks, used)
            yield Page(blocks, block_len * (used - freed))


def _list_len(memory: BinaryIO, block: int, blocks: range, count_max: int) -> int:
    """The process runs on, so the list may change or loop while it is read."""
    count = 0
    while block in blocks and count < count_max:
        [block] = struct.unpack("<Q", _read(memory, block, 8))
        count += 1
    return count


def _held_len(pagemap: BinaryIO, addresses: range) -> int:
    first, last = addresses.start // mmap.PAGESIZE, (addresses.stop - 1) // mmap.PAGESIZE
    entries = _read(pagemap, 8 * first, 8 * (last - first + 1))
    return entries[7::8].translate(IS_HELD).count(1) * mmap.PAGESIZE


def _read(file: BinaryIO, offset: int, length: int) -> bytes:
    file.seek(offset)
    return file.read(length)
