"""A mount and NFS-Ganesha above it. The options and the export are read from docs/reference/nfs-smb.md."""

import json
import os
import re
import signal
import tempfile
from pathlib import Path

from pykit.cluster import Cluster
from pykit.processes import Process, run
from pykit.waiting import Failure, until

from .guest import SUBNET

MANUAL = Path(__file__).parents[2] / "docs/reference/nfs-smb.md"


def from_manual(pattern: str) -> str:
    if found := re.search(pattern, MANUAL.read_text(), re.DOTALL):
        return found[1]
    raise Failure(f"{MANUAL} has nothing like {pattern}")


class Gateway:
    SOURCE = f"{SUBNET}.254:/pohmelfs"

    def __init__(self, cluster: Cluster) -> None:
        # Ganesha remembers its clients here, so that they can reclaim their locks after its restart.
        run("mount", "-n", "-t", "tmpfs", "nfs", "/var/lib/nfs")
        Path("/var/lib/nfs/ganesha").mkdir()
        Path("/run/ganesha").mkdir()
        options = from_manual(r"pohmelfs mount -o (\S+)")
        self.path = cluster.state / "served"
        self.path.mkdir()
        self._cluster = cluster
        self._options = f"{options},separate,nosupervisor,log={cluster.log('served')}"
        export = from_manual(r"```ganesha\n(.*?)```")
        config = cluster.state / "ganesha.conf"
        config.write_text(export.replace("/mnt/pohmelfs", str(self.path)).replace("192.0.2", SUBNET))
        self._ganesha = Process(cluster.log("ganesha"), "ganesha.nfsd", "-F", "-f", config, "-L", "STDOUT")

    def mount(self) -> None:
        self._cluster.run("mount -o", self._options, self.path)
        self._find_mount()

    def mount_as(self, device: int) -> None:
        """Linux gives out the lowest free device number of the machine, so this fills the lower ones."""

        def is_next() -> bool:
            filler = Path(tempfile.mkdtemp(dir="/run"))
            run("mount", "-n", "-t", "tmpfs", "filler", filler)
            given = filler.stat().st_dev
            if given >= device:
                run("umount", "-n", filler)
            return given == device

        until("the old device number, which another mount of this machine may have taken", is_next)
        self.mount()
        if self.path.stat().st_dev != device:
            raise Failure("another mount of this machine has taken the device number: try again")

    def upgrade_mount(self) -> None:
        self._cluster.run("mount --replace", self.path)
        self._find_mount()

    def _find_mount(self) -> None:
        self._mount_pid = int(json.loads(self._cluster.run("stats --json", self.path))["pid"])

    def crash_mount(self) -> None:
        os.kill(self._mount_pid, signal.SIGKILL)
        run("umount", "--internal-only", "--no-canonicalize", "--lazy", self.path)

    def start_ganesha(self) -> None:
        self._ganesha.start()
        until("Ganesha", lambda: self._ganesha.pid() and run("ss", "-Hltn", "sport = 2049"))

    def kill_ganesha(self) -> None:
        self._ganesha.stop(signal.SIGKILL)
