"""Shared mappings that may reach beyond their file, and whose SIGBUS ends only the load or store."""

import ctypes
import mmap
import signal

LIBC = ctypes.CDLL(None, use_errno=True)
LIBC.mmap.restype = ctypes.c_void_p
LIBC.mmap.argtypes = (
    ctypes.c_void_p,
    ctypes.c_size_t,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_long,
)
LIBC.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
LIBC.msync.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
MAP_FAILED = ctypes.c_void_p(-1).value
MAP_FIXED = 0x10
MS_SYNC = 4


class Mapping:
    """After a SIGBUS, it no longer shows the file, and must be closed."""

    touched: "Mapping | None" = None
    """The mapping of the running load or store."""

    def __init__(self, fd: int, length: int, is_writable: bool) -> None:
        access = mmap.PROT_READ | (mmap.PROT_WRITE if is_writable else 0)
        self.address: int = LIBC.mmap(None, length, access, mmap.MAP_SHARED, fd, 0)
        if self.address == MAP_FAILED:
            raise OSError(ctypes.get_errno(), "mmap")
        self.length = length
        self.is_broken = False

    def load(self, start: int, end: int) -> bytes | None:
        """`None` stands for SIGBUS."""
        buffer = ctypes.create_string_buffer(end - start)
        self._copy(ctypes.addressof(buffer), self.address + start, end - start)
        return None if self.is_broken else buffer.raw

    def store(self, start: int, data: bytes) -> bool:
        """False stands for SIGBUS."""
        buffer = ctypes.create_string_buffer(data)
        self._copy(self.address + start, ctypes.addressof(buffer), len(data))
        return not self.is_broken

    def _copy(self, target: int, source: int, length: int) -> None:
        Mapping.touched = self
        ctypes.memmove(target, source, length)
        Mapping.touched = None

    def sync(self) -> None:
        if LIBC.msync(self.address, self.length, MS_SYNC):
            raise OSError(ctypes.get_errno(), "msync")

    def close(self) -> None:
        LIBC.munmap(self.address, self.length)


def _on_sigbus(_: int) -> None:
    """Puts plain memory in the place of the mapping, so that the copy can end.

    Python may run in this handler, because the signal comes from within a foreign call.
    """
    mapping = Mapping.touched
    if mapping is None:
        signal.signal(signal.SIGBUS, signal.SIG_DFL)
        return
    mapping.is_broken = True
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | MAP_FIXED
    LIBC.mmap(mapping.address, mapping.length, mmap.PROT_READ | mmap.PROT_WRITE, flags, -1, 0)


_HANDLER = ctypes.CFUNCTYPE(None, ctypes.c_int)(_on_sigbus)


def survive_sigbus() -> None:
    LIBC.signal(signal.SIGBUS, _HANDLER)
