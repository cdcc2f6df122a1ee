"""Five machines from `pohmelfs init --site`, with default timers, and the mounts of their sites."""

import contextlib
import json
import os
import select
import shutil
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ageing.machines import Process, run
from ageing.timeline import Failure

from .network import HOSTS, SITES, TIE_BREAKER, Host, enter, hosts_of

PATIENCE = 90
"""Seconds after which a wait has failed."""


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline, cause = time.monotonic() + PATIENCE, ""
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except Failure as failure:
            cause = f": {failure}"
        time.sleep(0.5)
    raise Failure(f"waited {PATIENCE} s in vain until {what}{cause}")


def pids_on(host: Host) -> list[int]:
    return [int(pid) for pid in run("ip", "netns", "pids", host.name).split()]


class Cluster:
    """Keeps no state in memory, because each call of scripts/cluster is a new process."""

    def __init__(self, root: Path, program: Path) -> None:
        self.root, self.program = root, program
        # The caller's variables may name a real cluster.
        for name in [name for name in os.environ if name.startswith("POHMELFS_") and name != "POHMELFS_LOG"]:
            del os.environ[name]
        os.environ["POHMELFS_THREADS"] = "1"

    def found(self) -> None:
        (self.root / "disks").mkdir(parents=True, exist_ok=True)
        run(
            *(self.program, "init", "--prefer", "a", "--tie-breaker", hosts_of(TIE_BREAKER)[0].address),
            *(f"--site={site}={','.join(host.address for host in hosts_of(site))}" for site in SITES),
            *("--out", self.root, "--meta-dir", self.root / "disks", "--data-dirs", self.root / "disks"),
        )

    def config(self, host: Host) -> Path:
        return self.root / f"{host.address}.toml"

    def log(self, name: str) -> Path:
        return self.root / f"{name}.log"

    def start(self, *names: str) -> None:
        """Starts the named hosts that do not run. No supervisor hides the crash of a server."""
        for host in hosts_of(*names):
            if not pids_on(host):
                for role in self._roles(host):
                    # A Unix socket would bypass the links.
                    words = (role, "--set=unix_socket=false", "--config", self.config(host))
                    Process(self.log(host.name), "setsid", *enter(host.name), self.program, *words).start()

    @staticmethod
    def _roles(host: Host) -> list[str]:
        return ["meta"] if host.place == TIE_BREAKER else ["meta", "data"]

    def kill(self, *names: str, how: signal.Signals = signal.SIGKILL) -> None:
        """All servers get the signal at the same moment."""
        handles = []
        for pid in [pid for host in hosts_of(*names) for pid in pids_on(host)]:
            with contextlib.suppress(ProcessLookupError):
                handles.append(os.pidfd_open(pid))
                signal.pidfd_send_signal(handles[-1], how)
        for handle in handles:
            if not select.select([handle], [], [], PATIENCE)[0]:
                raise Failure(f"a server of {', '.join(names)} does not end")
            os.close(handle)

    def wipe(self, *names: str) -> None:
        self.kill(*names)
        for host in hosts_of(*names):
            for role in self._roles(host):
                directory = self.root / "disks" / f"{role}-{HOSTS.index(host) + 1}"
                shutil.rmtree(directory)
                directory.mkdir()

    def client(self, place: str) -> tuple[str, ...]:
        """The words that run a command as a client in `place`."""
        return (
            *enter(place),
            "env",
            f"POHMELFS_CLUSTER={','.join(f'{host.address}:7000' for host in HOSTS)}",
            f"POHMELFS_KEY={self.root}/pohmelfs-keys/admin.key",
            *([f"POHMELFS_SITE={place}"] if place in SITES else []),
        )

    def run(self, place: str, words: str) -> str:
        return run(*self.client(place), self.program, *words.split())

    def sites(self) -> Any:
        return json.loads(self.run("a", "cluster sites --json"))

    def wait_in_step(self) -> None:
        self.run("a", f"cluster sites wait --timeout {PATIENCE}")

    def wait_for_health(self) -> None:
        def is_sound() -> bool:
            status = json.loads(self.run("a", "status --json"))
            if status["health"] != "ok":
                raise Failure(f"health is {status['health']}: {status['reasons']}")
            return True

        wait_until("the cluster is sound", is_sound)
        self.wait_in_step()

    def expect_no_panic(self) -> None:
        for log in self.root.glob("*.log"):
            if b"panicked" in log.read_bytes():
                raise Failure(f"a process has panicked: see {log}")


class Mount:
    def __init__(self, cluster: Cluster, site: str) -> None:
        self.path = cluster.root / f"mount-{site}"
        self.path.mkdir()
        words = (
            "mount",
            "--foreground",
            "-o",
            f"separate,nosupervisor,connect_timeout={PATIENCE}",
            self.path,
        )
        self._process = Process(cluster.log(self.path.name), *cluster.client(site), cluster.program, *words)
        self._start()

    def _start(self) -> None:
        self._process.start()
        wait_until(f"{self.path} is mounted", lambda: self._process.pid() and self.path.is_mount())

    def crash(self) -> None:
        if self._process.pid():
            self._process.stop(signal.SIGKILL)
            run("umount", "--internal-only", "--no-canonicalize", "--lazy", self.path)

    def restart(self) -> None:
        """Empties all caches."""
        self._process.stop(signal.SIGTERM)
        self._start()
