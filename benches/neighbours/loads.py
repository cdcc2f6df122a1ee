"""The loads. Each does a fixed amount of work in a pass. A pass that changes files ends with an fsync."""

import io
import json
import os
import shutil
import signal
import subprocess
import tarfile
import tempfile
import time
from abc import ABC, abstractmethod
from pathlib import Path

from pykit.disks import MIB
from pykit.processes import Word, run
from pykit.waiting import Failure, eventually

from .systems import Pohmelfs, System

USER, OTHER_USER = 2001, 2002
PASS_PATIENCE = 3600


def shell(user: int, script: str, *arguments: Word) -> None:
    """Runs a script as `user`. Its function `at_once COUNT COMMAND` gives each copy its number in $n."""
    functions = """at_once() {
        local jobs=() n job
        for n in $(seq "$1"); do eval "$2" & jobs+=($!); done
        for job in "${jobs[@]}"; do wait "$job"; done
    }
    """
    identity = ("setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups")
    command = (*identity, "bash", "-ec", functions + script, *arguments)
    done = subprocess.run(command, cwd="/", capture_output=True, text=True, timeout=PASS_PATIENCE)
    if done.returncode != 0:
        raise Failure(f"{script}: {done.stderr}".strip())


def write_streams(user: int, directory: Path, count: int, mib: int) -> None:
    copy = f'dd if=/dev/urandom of="$0/$n" bs=1M count={mib} iflag=fullblock conv=fsync status=none'
    shell(user, f"at_once {count} '{copy}'", directory)


def read_streams(user: int, directory: Path, count: int) -> None:
    shell(user, f"at_once {count} 'cat \"$0/$n\" >/dev/null'", directory)


def new_directory(parent: Path) -> Path:
    """Every pass writes new files. Removing the old ones would be a load of its own."""
    path = Path(tempfile.mkdtemp(prefix="load", dir=parent))
    path.chmod(0o777)
    return path


class Load(ABC):
    """`client` is the index of the client that runs the load. A pass moves about `mib` MiB."""

    unit = "MiB/s"

    def __init__(self, system: System, client: int, mib: int) -> None:
        self.system = system
        self.client = client
        self.mount = system.paths[client]
        self.amount = mib
        self.directory = new_directory(self.mount)

    def prepare(self) -> None:
        """Runs before each pass, at full speed."""
        self.directory = new_directory(self.mount)

    @abstractmethod
    def run(self) -> None: ...


class Copies(Load):
    def run(self) -> None:
        write_streams(USER, self.directory, 4, self.amount // 4)


class Reader(Load):
    def prepare(self) -> None:
        if not any(self.directory.iterdir()):
            write_streams(USER, self.directory, 1, self.amount)

    def run(self) -> None:
        read_streams(USER, self.directory, 1)


class Unpacking(Load):
    unit = "files/s"
    FILES_PER_MIB, FILE_SIZE = 10, 100_000

    def __init__(self, system: System, client: int, mib: int) -> None:
        super().__init__(system, client, mib)
        self.amount = mib * self.FILES_PER_MIB
        self.archive = system.hardware.root / "tree.tar"
        with tarfile.open(self.archive, "w") as archive:
            for number in range(self.amount):
                entry = tarfile.TarInfo(f"tree/{number // 100}/{number}")
                entry.size = self.FILE_SIZE
                archive.addfile(entry, io.BytesIO(os.urandom(entry.size)))

    def unpack(self) -> None:
        shell(USER, 'tar -xf "$1" -C "$0"; sync "$0"', self.directory, self.archive)

    def run(self) -> None:
        self.unpack()


class Removal(Unpacking):
    FILES_PER_MIB, FILE_SIZE = 50, 8192

    def prepare(self) -> None:
        super().prepare()
        self.unpack()

    def run(self) -> None:
        shell(USER, 'rm -r "$0/tree"; sync "$0"', self.directory)


class OwnLoad(Load):
    """A load that only POHMELFS has. It uses the link of its client, but no mount."""

    def __init__(self, system: System, client: int, mib: int) -> None:
        super().__init__(system, client, mib)
        assert isinstance(system, Pohmelfs)
        self.cluster = system.cluster
        self.data_server = system.data_servers[-1]
        self.place = system.hardware.network.clients[client].enter


class Uploads(OwnLoad):
    """Four uploads through a gateway on the client."""

    ADDRESS = "127.0.0.1:9000"

    def __init__(self, system: System, client: int, mib: int) -> None:
        super().__init__(system, client, mib)
        key = json.loads(self.cluster.run("keys s3 add uploader --json --uid", str(USER)))
        bucket = self.mount / "uploads"
        bucket.mkdir()
        os.chown(bucket, USER, USER)
        self.body = system.hardware.root / "object"
        self.body.write_bytes(os.urandom(mib // 4 * MIB))
        self.curl = (
            *(*self.place, "curl", "--disable", "--silent", "--show-error", "--fail", "--noproxy", "*"),
            *("--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{key['id']}:{key['secret']}"),
            *("--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"),
        )
        system.hardware.start(self.cluster.process("s3", "s3", "--listen", self.ADDRESS, place=self.place))
        eventually(lambda: run(*self.curl, f"http://{self.ADDRESS}/"))

    def run(self) -> None:
        upload = 'url=$1; curl=("${@:2}"); at_once 4 \'"${curl[@]}" --upload-file "$0" "$url-$n"\''
        url = f"http://{self.ADDRESS}/uploads/{self.directory.name}"
        shell(0, upload, self.body, url, *self.curl)


class Backup(OwnLoad):
    """A full backup to a fast disk of the client."""

    def prepare(self) -> None:
        if not any(self.directory.iterdir()):
            write_streams(USER, self.directory, 4, self.amount // 4)
        for stream in self.system.hardware.root.glob("load*/*.stream"):
            stream.unlink()

    def run(self) -> None:
        target = new_directory(self.system.hardware.root)
        backup = (self.cluster.program, "backup", f"/{self.directory.name}", "--to", target)
        shell(0, '"$0" "$@"', *self.cluster.launcher(self.place), *backup)


class Repair(OwnLoad):
    """A data server comes back, and fetches the blocks that were written without it."""

    def prepare(self) -> None:
        super().prepare()
        eventually(self.cluster.expect_health)
        self.data_server.stop(signal.SIGTERM)
        write_streams(USER, self.directory, 1, self.amount)

    def run(self) -> None:
        disk = self.system.hardware.disks[-1]
        goal = shutil.disk_usage(disk).used + self.amount * MIB
        self.data_server.start()
        deadline = time.monotonic() + PASS_PATIENCE
        # The growing pauses of `until` would count as time of the repair.
        while self.data_server.pid() and shutil.disk_usage(disk).used < goal:
            if time.monotonic() > deadline:
                raise Failure(f"the repair has not ended within {PASS_PATIENCE} s")
            time.sleep(0.1)


LOADS: dict[str, type[Load]] = {
    "copies": Copies,
    "reader": Reader,
    "unpacking": Unpacking,
    "removal": Removal,
    "s3": Uploads,
    "backup": Backup,
    "repair": Repair,
}
