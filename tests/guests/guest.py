"""A machine with its own kernel: Debian's User-Mode Linux, on a port of the test's switch.

`call` runs a function there, and `here` runs it on the host, so that a trial treats both alike.
"""

import os
import signal
import sys
from collections.abc import Callable, Sequence
from multiprocessing.connection import Client
from pathlib import Path
from typing import Any, Protocol, TypeVar

from pykit.namespaces import ip
from pykit.processes import Process, Word, run
from pykit.waiting import PATIENCE, Failure, until

from . import agent

T = TypeVar("T")

SUBNET = "10.77.0"


class Caller(Protocol):
    def __call__(self, function: Callable[..., T], *arguments: Any) -> T: ...


def here(function: Callable[..., T], *arguments: Any) -> T:
    return function(*arguments)


class Guest:
    def __init__(self, out: Path, number: int, disks: Sequence[Path] = ()) -> None:
        """The disks become /dev/ubda, /dev/ubdb and so on."""
        self.name = f"guest{number}"
        self.address = f"{SUBNET}.{100 + number}"
        ip(f"tuntap add {self.name} mode tap")
        ip(f"link set {self.name} up master switch")
        self._kernel = Process(
            out / f"logs/{self.name}.log",
            # The guest's memory is a file in TMPDIR. The kernel signals its whole process group.
            *("env", "TMPDIR=/dev/shm", "setsid", "linux.uml", "mem=768M", "uml_dir=/run", "quiet"),
            *("rootfstype=hostfs", "ro", "con=null", "con0=null,fd:1"),
            # Without `gro`, the guest drops the long packets that the host's offloads make.
            f"vec0:transport=tap,ifname={self.name},gro=1,mac=02:00:00:00:01:{number:02x}",
            *(f"ubd{index}={disk}" for index, disk in enumerate(disks)),
            f"init={Path(__file__).with_name('init.sh')}",
            f"GUEST_NAME={self.name}",
            f"GUEST_ADDRESS={self.address}",
            f"GUEST_PYTHON={sys.executable}",
        )

    def boot(self) -> None:
        log = self._kernel.log
        log.write_bytes(b"")
        self._kernel.start()
        until(self.name, lambda: self._kernel.pid() and agent.READY.encode() in log.read_bytes(), PATIENCE)

    def cut_power(self) -> None:
        """Returns at once. The guest's threads for disk I/O die with its kernel."""
        if pid := self._kernel.pid():
            os.killpg(pid, signal.SIGKILL)

    def await_end(self) -> None:
        self._kernel.discard(signal.SIGKILL)

    def call(self, function: Callable[..., T], *arguments: Any) -> T:
        """Raises what the function raises. The guest imports the function by its name."""
        with Client((self.address, agent.PORT)) as connection:
            connection.send((function, arguments))
            if not connection.poll(PATIENCE):
                raise Failure(f"{self.name} hangs in {function.__name__}{arguments}")
            result: T
            result, error = connection.recv()
        if error:
            raise error
        return result

    def run(self, words: str, *more: Word) -> str:
        """Only `words` is split at spaces."""
        return self.call(run, *words.split(), *more)
