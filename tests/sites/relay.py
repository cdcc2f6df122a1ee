"""Carries packets between pairs of tun devices with a delay, because not every kernel has netem."""

import math
import os
import select
import struct
import time
from collections import deque
from dataclasses import dataclass, field
from typing import NoReturn

DELAY = struct.Struct("d")
"""The contents of a link's file: the seconds that a packet takes."""
CUT = math.inf
PACKET_MAX = 1 << 16


@dataclass
class Lane:
    """One direction of a link. The first three fields are file descriptors."""

    source: int
    sink: int
    delay_file: int
    packets: deque[tuple[float, bytes]] = field(default_factory=deque)

    def receive(self) -> None:
        packet = os.read(self.source, PACKET_MAX)
        (delay,) = DELAY.unpack(os.pread(self.delay_file, DELAY.size, 0))
        if delay != CUT:
            self.packets.append((time.monotonic() + delay, packet))

    def deliver(self) -> None:
        while self.packets and self.packets[0][0] <= time.monotonic():
            os.write(self.sink, self.packets.popleft()[1])


def carry(lanes: list[Lane]) -> NoReturn:
    by_source = {lane.source: lane for lane in lanes}
    while True:
        waits = [max(0, lane.packets[0][0] - time.monotonic()) for lane in lanes if lane.packets]
        # poll and epoll would round the wait up to a millisecond.
        for source in select.select(by_source, [], [], min(waits, default=None))[0]:
            by_source[source].receive()
        for lane in lanes:
            lane.deliver()
