"""The cluster under test: machines from `pohmelfs init`, and two clients with a mount each."""

import json
import os
import signal
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .machines import Machine, Process, make_network, run
from .timeline import DAY, PATIENCE, Failure, eventually

SETTINGS = {
    "meta.timers.down_ms": "6s",
    "meta.timers.repair_ms": f"{2 * DAY}s",
    "meta.timers.rewrite_ms": "5s",
    "data.timers.scrub_ms": f"{30 * DAY}s",
    # Slower heartbeats save CPU time, and bear a busy machine.
    "meta.timers.heartbeat_ms": "200",
    "meta.timers.election_ms_min": "600",
    "meta.timers.election_ms_max": "1200",
    "meta.timers.suspect_ms": "3s",
    "data.timers.heartbeat_ms": "700",
    # Caches and the log must fill up early, or they would look like leaks.
    "meta.limits.cache_bytes": "4MiB",
    "meta.limits.sled_cache_bytes": "4MiB",
    "meta.limits.snapshot_entries": "1000",
    "meta.limits.keep_entries": "300",
}
VETERANS = ("meta-1", "data-1", "fast-1", "mount-1")
"""These processes never restart, because a restart would hide a leak."""


@dataclass(frozen=True)
class Shape:
    hosts: int
    disks: tuple[str, ...]
    fast_disk: str | None
    settings: dict[str, str]
    mount_options: str


AGEING = Shape(4, ("disk1", "disk2"), "nvme", SETTINGS, f"transport=dev,memory=32M,timeout={PATIENCE}")


class Mount:
    def __init__(self, number: int, state: Path, logs: Path, options: str) -> None:
        self.name = f"mount-{number}"
        self.path = state / self.name
        self.machine = Machine(10 + number)
        self.in_use = threading.RLock()
        self.path.mkdir()
        options = f"separate,nosupervisor,connect_timeout=120,{options}"
        command = (state / "pohmelfs", "mount", "--foreground", "-o", options, self.path)
        self.machine.processes.append(Process(logs / f"{self.name}.log", *self.machine.enter, *command))

    def start(self) -> None:
        def mounted() -> None:
            if not self.path.is_mount():
                raise Failure(f"{self.name} does not start")

        self.machine.start()
        eventually(mounted)

    def crash(self) -> None:
        self.machine.stop(signal.SIGKILL)
        run("umount", "--internal-only", "--no-canonicalize", "--lazy", self.path)


class Cluster:
    def __init__(self, out: Path, shape: Shape) -> None:
        self.shape = shape
        self.state, self.logs = out / "state", out / "logs"
        self.program = self.state / "pohmelfs"
        self.logs.mkdir()
        make_network()
        self.hosts = [Machine(number) for number in range(1, shape.hosts + 1)]
        self.mounts = [Mount(number, self.state, self.logs, shape.mount_options) for number in (1, 2)]
        self.services: list[Process] = []
        self.disks = [self.state / name for name in (*shape.disks, shape.fast_disk) if name]

    def start(self) -> None:
        # The caller's variables may name a real cluster.
        for name in [name for name in os.environ if name.startswith("POHMELFS_")]:
            del os.environ[name]
        for disk in self.disks:
            disk.mkdir()
        self.run(
            f"init --hosts {','.join(host.address for host in self.hosts)}",
            *("--out", self.state, "--meta-dir", self.state),
            *("--data-dirs", ",".join(str(self.state / name) for name in self.shape.disks)),
            *(("--fast-dirs", self.disks[-1]) if self.shape.fast_disk else ()),
        )
        os.environ.update(
            POHMELFS_CLUSTER=",".join(f"{host.address}:7000" for host in self.hosts[:3]),
            POHMELFS_KEY=str(self.state / "pohmelfs-keys/admin.key"),
            POHMELFS_THREADS="1",
        )
        for host in self.hosts:
            roles = ("meta", "data", "fast") if host.number <= 3 else ("data",)
            host.processes += [
                self._server(host, role) for role in roles if role != "fast" or self.shape.fast_disk
            ]
            host.start()
        eventually(self.expect_health)
        for mount in self.mounts:
            mount.start()

    def stop(self) -> None:
        for process in reversed(self.processes()):
            process.stop(signal.SIGTERM)
            if b"panicked" in process.log.read_bytes():
                raise Failure(f"{process.name} has panicked: see {process.log}")

    def _server(self, host: Machine, role: str) -> Process:
        words = ["data", "--fast"] if role == "fast" else [role]
        other = "data." if role == "meta" else "meta."
        # A Unix socket would bypass the cuts.
        settings = {"unix_socket": "false", **self.shape.settings}
        words += [f"--set={key}={value}" for key, value in settings.items() if not key.startswith(other)]
        log = self.logs / f"{role}-{host.number}.log"
        return Process(log, *host.enter, self.program, *words, "--config", self.config(host))

    def config(self, host: Machine) -> Path:
        return self.state / f"{host.address}.toml"

    def processes(self) -> list[Process]:
        machines = self.hosts + [mount.machine for mount in self.mounts]
        return [process for machine in machines for process in machine.processes] + self.services

    def run(self, words: str, *more: str | Path) -> str:
        """Runs the program once. Only `words` is split at spaces."""
        try:
            return run(self.program, *words.split(), *more)
        except Failure as failure:
            with (self.logs / "failed-commands.log").open("a") as log:
                print(failure, file=log)
            raise

    def insist(self, words: str, *more: str | Path) -> str:
        """Repeats a command that a fault may interrupt."""
        return eventually(lambda: self.run(words, *more))

    def rows(self, words: str) -> list[Any]:
        return [json.loads(line) for line in self.insist(words, "--json").splitlines()]

    def expect_health(self) -> None:
        status = json.loads(self.run("status --json"))
        if status["health"] != "ok":
            raise Failure(f"health is {status['health']}: {status['reasons']}")
