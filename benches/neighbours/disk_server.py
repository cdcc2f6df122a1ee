"""Shows a disk image as a FUSE file that serves one request at a time, as slowly as a spinning disk.

Bytes take their time at the disk's rate. A flush costs a seek, and so does a read that does not continue the
last one. Writes cost no seek, because a disk caches them. The disk is fast unless the file `brake` exists.
"""

import errno
import os
import struct
import subprocess
import sys
import time
from pathlib import Path

# The numbers and layouts are those of <linux/fuse.h>.
GETATTR, OPEN, READ, WRITE, FSYNC, INIT = 3, 14, 15, 16, 20, 26
UNANSWERED = {"FORGET": 2, "INTERRUPT": 36, "BATCH_FORGET": 42}
BIG_WRITES, MAX_PAGES, DIRECT_IO = 1 << 5, 1 << 22, 1
IN_HEADER = struct.Struct("=4xIQ24x")
OUT_HEADER = struct.Struct("=IiQ")
TRANSFER_IN = struct.Struct("=8xQI20x")
REQUEST_MAX = 1 << 20
OVERSLEEP = 0.001
"""A sleep may end this many seconds late. The next request makes up for that."""


class Disk:
    def __init__(self, image: Path, brake: Path, rate: float, seek: float) -> None:
        self.image = os.open(image, os.O_RDWR)
        self.brake = brake
        self.rate = rate
        self.seek = seek
        self.read_end = 0
        self.free_at = 0.0

    def work(self, size: int, seeks: bool) -> None:
        if self.brake.exists():
            start = max(self.free_at, time.monotonic() - OVERSLEEP)
            self.free_at = start + size / self.rate + (self.seek if seeks else 0)
            time.sleep(max(0, self.free_at - time.monotonic()))

    def answer(self, opcode: int, body: memoryview) -> bytes | None:
        """None for a request that a disk does not know."""
        if opcode == READ:
            offset, size = TRANSFER_IN.unpack_from(body)
            self.work(size, seeks=offset != self.read_end)
            self.read_end = offset + size
            return os.pread(self.image, size, offset)
        if opcode == WRITE:
            offset, size = TRANSFER_IN.unpack_from(body)
            self.work(size, seeks=False)
            return struct.pack("=I4x", os.pwrite(self.image, body[TRANSFER_IN.size :], offset))
        if opcode == FSYNC:
            self.work(0, seeks=True)
            return b""
        if opcode == GETATTR:
            image = os.fstat(self.image)
            return struct.pack("=16xQQ44xII20x", 1, image.st_size, image.st_mode, 1)
        if opcode == OPEN:
            return struct.pack("=8xI4x", DIRECT_IO)
        if opcode == INIT:
            pages = REQUEST_MAX // os.sysconf("SC_PAGE_SIZE")
            return struct.pack("=II4xI4xI4xH34x", 7, 28, BIG_WRITES | MAX_PAGES, REQUEST_MAX, pages)
        return None


def serve(disk: Disk, mount_point: str) -> None:
    channel = os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={channel},rootmode=100000,user_id=0,group_id=0"
    mount = ["mount", "-n", "-i", "-c", "-t", "fuse", "-o", options, "slow-disk", mount_point]
    subprocess.run(mount, pass_fds=[channel], check=True)
    room = memoryview(bytearray(2 * REQUEST_MAX))
    while True:
        request = room[: os.readv(channel, [room])]
        opcode, number = IN_HEADER.unpack_from(request)
        if opcode in UNANSWERED.values():
            continue
        reply = disk.answer(opcode, request[IN_HEADER.size :])
        error = -errno.ENOSYS if reply is None else 0
        reply = reply or b""
        os.writev(channel, [OUT_HEADER.pack(OUT_HEADER.size + len(reply), error, number), reply])


if __name__ == "__main__":
    image, mount_point, brake, rate, seek = sys.argv[1:]
    serve(Disk(Path(image), Path(brake), float(rate), float(seek)), mount_point)
