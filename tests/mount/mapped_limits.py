"""Stories of mappings at a full quota and in outages. Arguments: the program, and the names of stories."""

import os
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from pykit.cluster import Mount
from pykit.loopback import LoopbackCluster
from pykit.processes import Process
from pykit.waiting import STEP_PATIENCE, until

MIB = 1 << 20
TIMEOUT = 3
INTERPRETER = """
import errno, mmap, os, resource, sys
from fcntl import *
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
fd = os.open(sys.argv[1], os.O_RDWR)
pages = mmap.mmap(fd, 0)
for line in sys.stdin:
    try:
        exec(line)
        print("ok", flush=True)
    except OSError as error:
        print(errno.errorcode[error.errno], flush=True)
"""


class Program:
    """A process that has a file open as `fd` and mapped as `pages`, and runs statements."""

    def __init__(self, cluster: LoopbackCluster, path: Path) -> None:
        command = [sys.executable, "-S", "-c", INTERPRETER, str(path)]
        self.child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        cluster.cleanup.callback(self.child.kill)
        self.expect("pass")

    def begin(self, statement: str) -> None:
        print(statement, file=self.child.stdin, flush=True)

    def outcome(self, patience: float = STEP_PATIENCE) -> str:
        """`ok`, `waits`, or the name of an errno or of a fatal signal."""
        assert self.child.stdout
        if not select.select([self.child.stdout], [], [], patience)[0]:
            return "waits"
        if line := self.child.stdout.readline():
            return str(line.strip())
        code = self.child.wait(STEP_PATIENCE)
        return signal.Signals(-code).name if code < 0 else "an exception"

    def expect(self, statement: str, *wanted: str) -> None:
        self.begin(statement)
        found = self.outcome()
        assert found in (wanted or ["ok"]), f"{statement}: {found}"

    def kill(self) -> None:
        self.child.kill()
        self.child.wait(STEP_PATIENCE)


def mount(cluster: LoopbackCluster, timeout: int = 30) -> Path:
    return cluster.start_mount(f"{Mount.OWN_CLIENT},timeout={timeout},memory=64M").path


def hole_under_quota(cluster: LoopbackCluster, directory: Path, quota: str, size: int) -> Path:
    directory.mkdir()
    cluster.insist(f"quota set /{directory.name} --bytes {quota}")
    path = directory / "file"
    path.touch()
    os.truncate(path, size)
    return path


def stored(cluster: LoopbackCluster, name: str) -> str:
    """Makes a file of which no mount has any byte."""
    (cluster.state / name).write_bytes(b"s" * MIB)
    cluster.run("fs put", cluster.state / name, f"/{name}")
    return name


@contextmanager
def paused(server: Process) -> Iterator[None]:
    pid = server.pid()
    assert pid
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def refused_pages_keep_out_only_other_mounts(cluster: LoopbackCluster) -> None:
    here = mount(cluster)
    there = mount(cluster)
    for lock in ["lockf", "flock"]:
        path = hole_under_quota(cluster, here / lock, "1K", MIB)
        first = Program(cluster, path)
        second = Program(cluster, path)
        remote = Program(cluster, there / lock / "file")
        first.expect(f"{lock}(fd, LOCK_EX); pages[:] = b'1' * {MIB}; {lock}(fd, LOCK_UN)")
        first.expect("assert pages[-1:] == b'1'")
        remote.expect(f"{lock}(fd, LOCK_SH | LOCK_NB)", "EAGAIN")
        remote.begin(f"{lock}(fd, LOCK_EX); assert pages[:2] + pages[-1:] == b'432'")
        # Together, these versions exceed what the mount may keep.
        for _ in range(20):
            second.expect(f"{lock}(fd, LOCK_EX); pages[:] = b'2' * {MIB}; {lock}(fd, LOCK_SH)")
            second.expect("pages.flush()", "EDQUOT")
        second.expect(f"{lock}(fd, LOCK_EX); pages[:2] = b'33'")
        first.expect(f"{lock}(fd, LOCK_SH | LOCK_NB)", "EAGAIN")
        second.kill()
        first.expect(f"{lock}(fd, LOCK_EX); pages[:1] = b'4'; {lock}(fd, LOCK_UN)")
        assert path.read_bytes()[:3] == b"432"
        assert remote.outcome(0) == "waits"
        cluster.run(f"quota set /{lock} --bytes 1G")
        assert remote.outcome() == "ok"
        first.expect("pages.flush()")


def pages_beyond_the_memory_are_never_read_as_older_ones(cluster: LoopbackCluster) -> None:
    here = mount(cluster)
    size = 16 * MIB
    path = hole_under_quota(cluster, here / "large", "1K", size)
    careless = Program(cluster, path)
    careful = Program(cluster, path)
    careless.expect(f"lockf(fd, LOCK_EX); pages[:] = b'1' * {size}; lockf(fd, LOCK_UN)")
    careless.expect("pages[:]", "SIGBUS")
    small = Program(cluster, hole_under_quota(cluster, here / "small", "1K", 8192))
    small.expect("lockf(fd, LOCK_EX); pages[0] = 7; lockf(fd, LOCK_UN); assert pages[0] == 7")
    (here / "unlimited").write_bytes(b"u" * MIB)
    careful.expect("pages.flush()", "EDQUOT")
    careful.expect("pages[:]")


def discarded_pages_are_never_read_as_older_ones(cluster: LoopbackCluster) -> None:
    here = mount(cluster)
    path = hole_under_quota(cluster, here / "evicted", "1K", MIB)
    careless = Program(cluster, path)
    careful = Program(cluster, path)
    careless.expect(f"pages[:] = b'1' * {MIB}; pages.flush()", "EDQUOT")
    clients = cluster.rows("clients")[0]["clients"]
    [client] = [row["id"] for row in clients if f"{here} on " in row["name"]]
    cluster.run(f"clients evict {client}")

    def has_noticed() -> bool:
        careless.begin("assert pages[0] == ord('1')")
        outcome = careless.outcome()
        assert outcome in ("ok", "SIGBUS"), outcome
        return outcome == "SIGBUS"

    until("the loss of the pages", has_noticed)
    careful.expect("pages.flush()", "EIO")
    careful.expect("assert pages[0] == 0")


def faults_wait(cluster: LoopbackCluster, server: Process, cached: str = "") -> None:
    here = cluster.start_mount(f"{Mount.OWN_CLIENT},timeout={TIMEOUT}{cached}").path
    patient, killed, reader = (
        Program(cluster, here / stored(cluster, f"{here.name}-{number}")) for number in range(3)
    )
    with paused(server):
        # The mount's leases end meanwhile.
        reader.expect("os.pwrite(fd, b'w' * 99999, 0); os.fsync(fd)", "EIO", "ETIMEDOUT")
        patient.begin("assert pages[-1:] == b's'")
        killed.begin("pages[-1]")
        reader.expect(f"os.pread(fd, 1, {MIB - 1})", "EIO", "ETIMEDOUT")
        # The kernel itself makes a second attempt.
        assert patient.outcome(2 * TIMEOUT) == "waits"
        killed.kill()
    assert patient.outcome() == "ok"


def faults_wait_for_metadata_servers(cluster: LoopbackCluster) -> None:
    faults_wait(cluster, cluster.metas[1])


def faults_wait_for_data_servers(cluster: LoopbackCluster) -> None:
    faults_wait(cluster, cluster.datas[1], ",nodirect_io")
    cluster.wait_for_data_servers()


def pages_outlast_an_outage_under_a_quota(cluster: LoopbackCluster) -> None:
    path = hole_under_quota(cluster, mount(cluster, TIMEOUT) / "roomy", "1G", MIB)
    writer = Program(cluster, path)
    # Each of these pages needs a request of its own.
    writer.expect("os.fsync(fd); pages[::65536] = b'1' * 16")
    with paused(cluster.metas[1]):
        writer.expect("pages.flush()", "EIO", "ETIMEDOUT")

    def is_synced() -> bool:
        writer.begin("pages.flush()")
        return writer.outcome() == "ok"

    until("a sync", is_synced)
    assert cluster.run("fs cat /roomy/file")[::65536] == "1" * 16


def the_dead_of_an_outage_hold_no_lock(cluster: LoopbackCluster) -> None:
    """LMDB repairs its mutexes only if it gets an exclusive lock at once."""
    here = mount(cluster, 2 * TIMEOUT)
    deeds = [("lockf", "pages[0] = 1"), ("lockf", "pass"), ("flock", "pages[0] = 1")]
    holders = []
    successors = {}
    for number, (lock, deed) in enumerate(deeds):
        path = here / stored(cluster, f"inherited-{number}")
        holders.append(Program(cluster, path))
        holders[-1].expect(f"{lock}(fd, LOCK_SH); {deed}")
        successors[Program(cluster, path)] = lock
    with paused(cluster.metas[1]):
        for holder in holders:
            holder.kill()
        time.sleep(3 * TIMEOUT)
    for successor, lock in successors.items():
        successor.begin(f"{lock}(fd, LOCK_EX | LOCK_NB)")
    outcomes = [successor.outcome() for successor in successors]
    assert outcomes == ["ok"] * len(deeds), outcomes


def a_forced_unmount_ends_a_fault(cluster: LoopbackCluster) -> None:
    doomed = cluster.start_mount(f"{Mount.OWN_CLIENT},timeout={TIMEOUT}")
    cluster.cleanup.callback(doomed.process.discard, signal.SIGKILL)
    here = doomed.path
    program = Program(cluster, here / stored(cluster, "forced"))
    with paused(cluster.datas[1]):
        program.begin("pages[-1]")
        assert program.outcome(3 * TIMEOUT) == "waits"
        # The command reports an error, because it cannot fetch the file's pages beside the fault.
        cluster.attempt("umount --force", here)
        assert not here.is_mount()
        assert program.outcome() == "SIGBUS"


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as state,
        closing(LoopbackCluster(Path(sys.argv[1]), Path(state), 1)) as cluster,
    ):
        cluster.start_meta(1, "replicas = 1", "durable_min = 1")
        cluster.start_data(1)
        cluster.wait_for_data_servers()
        for story in sys.argv[2:]:
            print(story, flush=True)
            globals()[story](cluster)


if __name__ == "__main__":
    main()
