"""A cluster for one test, which may kill its servers, fill its disks and shift its clocks."""

import contextlib
import os
import re
import shutil
import signal
import struct
import tempfile
import unittest
from pathlib import Path
from typing import Any

from world import PROGRAM, client

from pykit.cluster import Mount
from pykit.loopback import LoopbackCluster
from pykit.processes import Process, run
from pykit.waiting import until

NODES = (1, 2, 3)
DISK_MIB = 48


class OwnCluster(LoopbackCluster):
    """Three metadata servers and three data servers, with keys. It ends with its test."""

    def __init__(self, test: unittest.TestCase, small_disks: bool = False) -> None:
        directory = tempfile.TemporaryDirectory()
        test.addCleanup(directory.cleanup)
        super().__init__(Path(PROGRAM), Path(directory.name), len(NODES))
        test.addCleanup(self.close)
        source = Path(__file__).parent.parent / "kit/clock.c"
        run("cc", "-shared", "-fPIC", source, "-ldl", "-o", self.state / "clock.so")
        for node in NODES:
            disk = self.state / f"data-{node}"
            disk.mkdir()
            if small_disks:
                run("mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m", "none", disk)
                self.cleanup.callback(run, "umount", "--lazy", disk)
            (self.state / f"clock-{node}").write_bytes(bytes(8))
            self._start_with_clock(node)
            self.start_data(node)
        self.wait_for_data_servers()

    def _start_with_clock(self, node: int) -> None:
        clock = {"LD_PRELOAD": self.state / "clock.so", "SIEGE_CLOCK": self.state / f"clock-{node}"}
        self.start_meta(node, "timers.rewrite_ms = 500", **clock)

    def gateway(self, key: dict[str, str], *flags: str) -> tuple[Process, Any]:
        process, url = self.start_gateway(*flags)
        return process, client(url, key)

    def mount(self, key: str, *options: str) -> Path:
        return self.start_mount(",".join([Mount.OWN_CLIENT, *options]), POHMELFS_KEY=self.key(key)).path

    def kill_leader(self) -> None:
        """Starts it again once another server leads."""
        node = self.leader()
        self.metas[node].stop(signal.SIGKILL)
        until("another leader", lambda: self.leader() != node)
        self._start_with_clock(node)

    def shift_clock(self, node: int, days: int) -> None:
        # The server has mapped the file, so it must not be truncated.
        with (self.state / f"clock-{node}").open("r+b") as file:
            file.write(struct.pack("q", days * 86_400 * 10**9))

    def damage(self, part: bytes) -> None:
        """Overwrites `part` with zeros wherever a data server has stored it."""
        for path in self.state.glob("data-*/**/*"):
            with contextlib.suppress(IsADirectoryError, FileNotFoundError), path.open("r+b") as file:
                for found in re.finditer(re.escape(part), file.read()):
                    os.pwrite(file.fileno(), bytes(len(part)), found.start())

    def dump_and_restore(self) -> None:
        """The caller has stopped all clients."""
        self.run("dump", f"{self.state}/dump")
        for node, process in self.metas.items():
            process.stop(signal.SIGKILL)
            shutil.rmtree(self.state / f"meta-{node}")
        for node in NODES:
            self._start_with_clock(node)
        self.run("restore", f"{self.state}/dump")
        self.wait_for_data_servers()
