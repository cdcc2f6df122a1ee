"""Two of Linux's NFS clients and a native mount share a directory, through the export of the manual.

Each story checks a statement of docs/reference/nfs-smb.md. All use one cluster of three machines.
"""

import errno
import fcntl
import itertools
import os
import random
import shutil
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from pykit.bridged import BridgedCluster, Shape
from pykit.waiting import Failure, eventually, until

from . import files
from .gateway import Gateway, from_manual
from .guest import Caller, Guest, here
from .ledger import Ledger

SHAPE = Shape(hosts=3, disks=("disk",), fast_disk=None, settings={}, mount_options="rw")
MOUNT_POINT = Path("/run/nfs")


@dataclass(frozen=True)
class User:
    """The story's directory, as one machine sees it."""

    name: str
    call: Caller
    directory: Path

    @contextmanager
    def opened(self, name: str, flags: int = os.O_RDWR | os.O_CREAT) -> Iterator[int]:
        descriptor = self.call(os.open, self.directory / name, flags, 0o666)
        yield descriptor
        self.call(os.close, descriptor)

    def may_lock(self, name: str, start: int = 0, length: int = 0, kind: int = fcntl.LOCK_EX) -> bool:
        with self.opened(name) as descriptor:
            return self.call(files.try_lock, descriptor, start, length, kind)


def expect(holds: object, what: str) -> None:
    if not holds:
        raise Failure(f"expected that {what}")


def error_of(call: Caller, function: Callable[..., object], *arguments: object) -> int | None:
    try:
        call(function, *arguments)
    except OSError as error:
        return error.errno
    return None


class Trial:
    def __init__(self, program: Path, out: Path, dice: random.Random) -> None:
        self.dice = dice
        self.cluster = BridgedCluster(out, SHAPE)
        shutil.copy(program, self.cluster.program)
        self.cluster.start()
        self.gateway = Gateway(self.cluster)
        self.gateway.mount()
        self.gateway.start_ganesha()
        self.guests = [Guest(out, number) for number in (1, 2)]
        for guest in self.guests:
            guest.boot()
            guest.run("mkdir", MOUNT_POINT)
        self.mount_clients()

    def mount_clients(self) -> None:
        """The first has the default options, and the second those with which the manual turns caches off."""
        options = ("vers=4", "vers=4," + from_manual(r"`-o (actimeo\S+)`"))
        for guest, chosen in zip(self.guests, options, strict=True):
            guest.run("mount -t nfs -o", chosen, Gateway.SOURCE, MOUNT_POINT)

    def tell(self, story: Callable[["Trial"], str]) -> str:
        directory = self.cluster.mounts[0].path / story.__name__
        directory.mkdir()
        self.native = User("the native mount", here, directory)
        self.caching, self.revalidating = (
            User(guest.name, guest.call, MOUNT_POINT / directory.name) for guest in self.guests
        )
        self.users = (self.native, self.revalidating, self.caching)
        return story(self)

    def start_writers(self) -> Ledger:
        self.caching.call(os.mkdir, self.caching.directory / "written")
        ledger = Ledger(self.dice)
        ledger.start(self.caching.call, self.caching.directory / "written")
        ledger.advance()
        return ledger

    def verify(self, ledger: Ledger) -> str:
        """The native mount reads first, and the client that has the bytes in its cache last."""
        amounts = [ledger.verify(user.call, user.directory / "written") for user in self.users]
        return amounts[0]

    def survive(self, fault: Callable[[], None]) -> str:
        """No write through NFS may fail, and a lock of the writers' machine must stay."""
        with self.caching.opened("lock") as held:
            expect(self.caching.call(files.try_lock, held), "a new file can be locked")
            ledger = self.start_writers()
            fault()
            ledger.advance()
            ledger.stop()
            ledger.expect_no_error()
            for other in (self.native, self.revalidating):
                expect(not other.may_lock("lock"), f"the lock still excludes {other.name}")
            self.caching.call(os.write, held, b"under the lock")
            self.caching.call(os.fsync, held)
        until("the free lock", lambda: self.native.may_lock("lock"))
        return f"{self.verify(ledger)}; the longest took {ledger.longest_write():.1f} s"


def changes(trial: Trial) -> str:
    """A client with caches sees another mount's bytes at its next open, and one without sees all at once."""
    native, caching, revalidating = trial.native, trial.caching, trial.revalidating
    here(Path.touch, native.directory / "file")
    # While a file is open for writing, Linux's client trusts its cached pages, whatever the options.
    with revalidating.opened("file", os.O_RDONLY) as reader:
        for number in range(50):
            # Each second text has the length of the one before, so only the times show the change.
            text = b"%2d" % number * (1 + number // 2)
            with native.opened("file") as writer:
                os.write(writer, text)
            expect(revalidating.call(os.pread, reader, 100, 0) == text, "an open file shows the change")
            expect(caching.call(Path.read_bytes, caching.directory / "file") == text, "an open shows it")
    expect(not revalidating.call(Path.exists, revalidating.directory / "moved"), "the name is free")
    names = {f"name-{number}" for number in range(1000)}
    expect(revalidating.call(os.listdir, revalidating.directory) == ["file"], "there is one file")
    for name in names:
        (native.directory / name).touch()
    (native.directory / "file").rename(native.directory / "moved")
    expect(revalidating.call(Path.exists, revalidating.directory / "moved"), "the new name shows")
    listed = revalidating.call(os.listdir, revalidating.directory)
    expect(sorted(listed) == sorted({*names, "moved"}), "a listing has each name once")
    return "50 rewrites, 1,000 new names and a rename were seen"


def locks(trial: Trial) -> str:
    for holder, other in itertools.permutations(trial.users, 2):
        pair = f"{holder.name} and {other.name}"
        with holder.opened("ranges") as held:
            expect(holder.call(files.try_lock, held, 10, 10), f"a free range can be locked: {pair}")
            expect(holder.call(files.try_lock, held, 30, 10, fcntl.LOCK_SH), f"so can a second: {pair}")
            expect(not other.may_lock("ranges", 19, 2), f"overlapping locks conflict: {pair}")
            expect(other.may_lock("ranges", 20, 10), f"adjacent locks do not: {pair}")
            expect(other.may_lock("ranges", 30, 10, fcntl.LOCK_SH), f"shared locks do not: {pair}")
            expect(not other.may_lock("ranges", 30, 10), f"a shared lock excludes a writer: {pair}")
        expect(other.may_lock("ranges"), f"a close frees the locks: {pair}")

    # Linux's NFS client sends a flock as a lock of all bytes.
    with trial.caching.opened("flock") as held:
        expect(trial.caching.call(files.try_flock, held), "flock works")
        with trial.revalidating.opened("flock") as second:
            expect(not trial.revalidating.call(files.try_flock, second), "it excludes another NFS client")
        expect(not trial.native.may_lock("flock"), "it excludes a native fcntl lock")
        with trial.native.opened("flock") as second:
            expect(files.try_flock(second), "it does not exclude a native flock")

    counter = trial.native.directory / "counter"
    counter.write_text("0")
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda user: user.call(files.count_up, user.directory / "counter", 100), trial.users))
    expect(int(counter.read_text()) == 300, f"no increment is lost, but there are {counter.read_text()}")
    return "ranges conflict between all three machines, which counted to 300 under a lock"


def leader(trial: Trial) -> str:
    """The leader's machine dies, with its data server."""
    host = trial.cluster.hosts[trial.cluster.leader() - 1]
    outcome = trial.survive(lambda: host.stop(signal.SIGKILL))
    host.start()
    eventually(trial.cluster.expect_health)
    return outcome


def upgrade(trial: Trial) -> str:
    return trial.survive(trial.gateway.upgrade_mount)


def ganesha(trial: Trial) -> str:
    def restart() -> None:
        trial.gateway.kill_ganesha()
        trial.gateway.start_ganesha()

    return trial.survive(restart)


def lost_lock(trial: Trial) -> str:
    """While Ganesha is down, its clients' locks are free for other mounts."""
    caching = trial.caching
    held = caching.call(os.open, caching.directory / "lock", os.O_RDWR | os.O_CREAT | os.O_SYNC, 0o666)
    expect(caching.call(files.try_lock, held), "a new file can be locked")
    borrowed = caching.call(os.open, caching.directory / "lent", os.O_RDWR | os.O_CREAT | os.O_SYNC, 0o666)
    expect(caching.call(files.try_lock, borrowed), "so can a second")
    trial.gateway.kill_ganesha()
    until("a lock of the dead Ganesha", lambda: trial.native.may_lock("lent"))
    with trial.native.opened("lock") as taken:
        until("the lock of the dead Ganesha", lambda: files.try_lock(taken))
        trial.gateway.start_ganesha()
        error = error_of(caching.call, os.write, held, b"without the lock")
        expect(error == errno.EIO, f"a write under the lost lock fails with EIO, not {error}")
        expect(os.read(taken, 100) == b"", "that write has no effect")
    error_of(caching.call, os.close, held)
    caching.call(os.write, borrowed, b"unaware")
    expect(not trial.native.may_lock("lent"), "the client has reclaimed the lock that was free again")
    caching.call(os.close, borrowed)
    return "the client got EIO under a lock that another mount kept, and nothing under one that it gave back"


def crash(trial: Trial) -> str:
    """The mount crashes. Ganesha keeps the old one open, so the new one gets another device number."""
    gateway = trial.gateway
    device = gateway.path.stat().st_dev
    ledger = trial.start_writers()
    # An fsync of another writer would also store the names that follow.
    ledger.stop()
    # NFS has no request that syncs a directory: the reply to a rename promises that it is durable.
    for number in range(20):
        ledger.store(trial.caching.call, trial.caching.directory / "written", f"last-{number}")
    gateway.crash_mount()
    gateway.mount()
    expect(gateway.path.stat().st_dev != device, "the device number changes")
    gateway.kill_ganesha()
    gateway.start_ganesha()
    error = error_of(trial.caching.call, os.listdir, trial.caching.directory)
    expect(error == errno.ESTALE, f"old file handles are stale, but the error is {error}")
    for guest in trial.guests:
        guest.run("umount", MOUNT_POINT)
    trial.mount_clients()
    return f"the clients got ESTALE, and mounted again; {trial.verify(ledger)}"


def reboot(trial: Trial) -> str:
    """Ganesha and the mount die together. Clients go on if the new mount has the old device number."""
    gateway = trial.gateway
    device = gateway.path.stat().st_dev
    ledger = trial.start_writers()
    gateway.kill_ganesha()
    gateway.crash_mount()
    gateway.mount_as(device)
    gateway.start_ganesha()
    ledger.advance()
    ledger.stop()
    return f"{trial.verify(ledger)}; the longest took {ledger.longest_write():.1f} s"


STORIES = {
    story.__name__: story for story in (changes, locks, leader, upgrade, ganesha, lost_lock, reboot, crash)
}


def run(program: Path, out: Path, dice: random.Random, names: list[str]) -> None:
    trial = Trial(program, out, dice)
    for name in names:
        print(f"{name}: {trial.tell(STORIES[name])}")
    eventually(trial.cluster.expect_health)
    trial.cluster.run("check --deep")
    trial.cluster.expect_no_panic()
