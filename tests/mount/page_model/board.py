"""Memory that all processes of a run share: the present fault, and the call in which each worker is."""

import ctypes
import mmap
import time
from enum import IntEnum

MOUNT_COUNT = 3
SEAT_COUNT = 32


class Fault(IntEnum):
    STOP = 0
    FAILOVER = 1
    REPLACE = 2


NO_FAULT = "no fault"
OWN_STOP = "own daemon stopped"
FAILOVER = "failover"
SITUATIONS = {
    Fault.STOP: ("other daemon stopped", OWN_STOP),
    Fault.FAILOVER: (FAILOVER, FAILOVER),
    Fault.REPLACE: ("other daemon replaced", "own daemon replaced"),
}


class Seat(ctypes.Structure):
    """What the watchdog knows of a worker."""

    _fields_ = (("call", ctypes.c_char * 32), ("since", ctypes.c_double))


class Count(ctypes.Structure):
    """The increments that each mount has begun, and those that have returned."""

    _fields_ = (("begun", ctypes.c_int64 * MOUNT_COUNT), ("done", ctypes.c_int64 * MOUNT_COUNT))


class Board(ctypes.Structure):
    """`fault` is one word, so that nobody reads half of it. It is odd during a fault, and never repeats.

    `era` rises every few seconds, and the workers then change their habits.
    """

    _fields_ = (
        ("fault", ctypes.c_int64),
        ("era", ctypes.c_int64),
        ("is_ending", ctypes.c_bool),
        ("seats", Seat * SEAT_COUNT),
        ("counter", Count),
        ("commits", Count),
    )

    @classmethod
    def shared(cls) -> "Board":
        return cls.from_buffer(mmap.mmap(-1, ctypes.sizeof(cls)))

    def begin_fault(self, fault: Fault, mount: int) -> None:
        self.fault = time.monotonic_ns() // 1000 << 8 | fault << 4 | mount << 1 | 1

    def end_fault(self) -> None:
        self.fault &= ~1

    def situation(self, mount: int, fault_before: int) -> str:
        """The fault that a call on `mount` has met, if the word was `fault_before` when it began."""
        word = fault_before if fault_before & 1 else self.fault
        if word == fault_before and not word & 1:
            return NO_FAULT
        return SITUATIONS[Fault(word >> 4 & 15)][word >> 1 & 7 == mount]
