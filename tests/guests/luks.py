"""Three machines keep their servers' directories on LUKS, and all lose power at once, under writers.

A killed guest loses its page cache, but not what it has passed to its disk: that is in the host's page cache.
A real disk also loses what was not flushed. So a loop device stands for the disk's write cache. It keeps
writes in the guest's memory, until a flush or the kernel's writeback passes them on:

    servers -> ext4 -> dm-crypt -> loop device -> /dev/ubda -> a file of the host
    `------------------ lost at a cut ---------'

Not modelled: torn sectors, and firmware that ignores a flush.
"""

import os
import random
import shutil
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from pykit.cluster import Cluster, Mount
from pykit.namespaces import Switch
from pykit.waiting import Failure, eventually

from .guest import SUBNET, Guest, here
from .ledger import Ledger

DISKS = {"ssd": "/dev/ubda", "disk1": "/dev/ubdb"}
DISK_LEN = 4 << 30
"""The images are sparse."""


def spawn(log: Path, *command: str) -> None:
    with log.open("ab") as file:
        subprocess.Popen(command, stdout=file, stderr=file)


class Host:
    def __init__(self, cluster: Cluster, out: Path, number: int) -> None:
        self.cluster = cluster
        self.images = [cluster.state / f"{name}-{number}.img" for name in DISKS]
        for image in self.images:
            image.touch()
            os.truncate(image, DISK_LEN)
        self.guest = Guest(out, number, self.images)

    def start(self, is_new: bool, ext4_options: str) -> None:
        guest, state = self.guest, self.cluster.state
        guest.boot()
        # The root is read-only.
        guest.run("mount -t hostfs -o", self.cluster.logs, "logs", self.cluster.logs)
        guest.run("/run/modprobe --all loop dm-crypt")
        cryptsetup = f"env DM_DISABLE_UDEV=1 cryptsetup --batch-mode --key-file {state}/passphrase"
        for name, device in DISKS.items():
            disk = guest.run("losetup --find --show", device).strip()
            if is_new:
                # The default derivation of the key takes seconds and much memory. The cipher is the default.
                guest.run(f"{cryptsetup} luksFormat --pbkdf pbkdf2 --pbkdf-force-iterations 1000", disk)
            guest.run(f"{cryptsetup} open", disk, name)
            if is_new:
                guest.run(f"mkfs.ext4 -q -J size=16 -N 20000 /dev/mapper/{name}")
            guest.run(f"mount -o {ext4_options} /dev/mapper/{name}", state / name)
        serve = ("serve", "--config", state / f"{guest.address}.toml")
        guest.call(spawn, self.cluster.log(f"servers-{guest.name}"), self.cluster.program, *serve)


class Trial:
    def __init__(self, program: Path, out: Path, dice: random.Random, ext4_options: str) -> None:
        self.dice = dice
        self.ext4_options = ext4_options
        state = out / "state"
        self.cluster = cluster = Cluster(state / "pohmelfs", state, out / "logs")
        cluster.logs.mkdir()
        shutil.copy(program, cluster.program)
        Switch(SUBNET)
        self.hosts = [Host(cluster, out, number) for number in (1, 2, 3)]
        addresses = [host.guest.address for host in self.hosts]
        for name in DISKS:
            (state / name).mkdir()
        (state / "passphrase").write_bytes(os.urandom(32))
        cluster.run(
            f"init --hosts {','.join(addresses)}",
            *("--out", state, "--meta-dir", state / "ssd", "--data-dirs", state / "disk1"),
        )
        cluster.variables["POHMELFS_CLUSTER"] = ",".join(f"{address}:7000" for address in addresses)
        cluster.variables["POHMELFS_KEY"] = str(cluster.key("admin"))
        self.mount = Mount(cluster, "mount", cluster.launcher())
        self.directory = self.mount.path / "written"
        self.ledger = Ledger(dice)
        self.power_on(is_new=True)
        self.directory.mkdir()

    def on_all(self, action: Callable[[Host], None]) -> None:
        with ThreadPoolExecutor() as pool:
            list(pool.map(action, self.hosts))

    def power_on(self, is_new: bool = False) -> None:
        self.on_all(lambda host: host.start(is_new, self.ext4_options))
        eventually(self.cluster.expect_health)
        self.mount.start()

    def cut_under_writers(self) -> None:
        self.ledger.start(here, self.directory)
        try:
            self.ledger.advance()
            time.sleep(self.dice.uniform(0, 4))
            self.ledger.expect_no_error()
        finally:
            for host in self.hosts:
                host.guest.cut_power()
            # A mount that survived could hide a loss, by its caches or by sending bytes again.
            self.mount.crash()
        self.ledger.stop()
        for host in self.hosts:
            host.guest.await_end()

    def verify(self) -> str:
        amount = self.ledger.verify(here, self.directory)
        self.cluster.run("check --deep")
        self.cluster.expect_no_panic()
        return amount


def run(program: Path, out: Path, dice: random.Random, cut_count: int) -> None:
    trial = Trial(program, out, dice, "defaults")
    for number in range(1, cut_count + 1):
        trial.cut_under_writers()
        trial.power_on()
        print(f"cut {number}: {trial.verify()}")


def run_without_flushes(program: Path, out: Path, dice: random.Random) -> None:
    """Tests the trial itself: if ext4 never flushes its disk, a cut must do harm."""
    trial = Trial(program, out, dice, "barrier=0")
    trial.cut_under_writers()
    try:
        # The harm may also be a filesystem or a server that does not start.
        trial.power_on()
        trial.verify()
    except (Failure, OSError) as harm:
        print(f"without flushes, the cut did harm: {harm}")
    else:
        raise Failure("the cut has lost nothing, although no disk was flushed")
