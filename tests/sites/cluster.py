"""Five machines from `pohmelfs init --site`, with default timers, and the mounts of their sites."""

import contextlib
import json
import os
import select
import shutil
import signal
from pathlib import Path
from typing import Any

from pykit.cluster import Cluster, Mount
from pykit.namespaces import enter
from pykit.processes import run
from pykit.waiting import PATIENCE, STEP_PATIENCE, Failure, eventually

from .network import HOSTS, SITES, TIE_BREAKER, Host, hosts_of


def pids_on(host: Host) -> list[int]:
    return [int(pid) for pid in run("ip", "netns", "pids", host.name).split()]


class SitesCluster(Cluster):
    """Keeps no state in memory, because each call of scripts/cluster is a new process."""

    def __init__(self, root: Path, program: Path) -> None:
        super().__init__(program, root, root)
        self.client_place = enter("a")
        self.variables["POHMELFS_CLUSTER"] = ",".join(f"{host.address}:7000" for host in HOSTS)
        self.variables["POHMELFS_KEY"] = str(self.key("admin"))

    def found(self) -> None:
        (self.state / "disks").mkdir(parents=True, exist_ok=True)
        self.run(
            "init",
            *("--prefer", "a", "--tie-breaker", hosts_of(TIE_BREAKER)[0].address),
            *(f"--site={site}={','.join(host.address for host in hosts_of(site))}" for site in SITES),
            *("--out", self.state, "--meta-dir", self.state / "disks", "--data-dirs", self.state / "disks"),
        )

    def config(self, host: Host) -> Path:
        return self.state / f"{host.address}.toml"

    def start(self, *names: str) -> None:
        """Starts the named hosts that do not run. No supervisor hides the crash of a server."""
        for host in hosts_of(*names):
            if not pids_on(host):
                for role in self._roles(host):
                    # A Unix socket would bypass the links.
                    words = (role, "--set=unix_socket=false", "--config", self.config(host))
                    self.process(host.name, *words, place=("setsid", *enter(host.name))).start()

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
                directory = self.state / "disks" / f"{role}-{HOSTS.index(host) + 1}"
                shutil.rmtree(directory)
                directory.mkdir()

    def client(self, place: str) -> list[str]:
        """The words that run a command as a client in `place`."""
        site = {"POHMELFS_SITE": place} if place in SITES else {}
        return self.launcher(enter(place), **site)

    def start_mount(self, site: str) -> Mount:
        mount = Mount(self, f"mount-{site}", self.client(site))
        mount.start()
        return mount

    def sites(self) -> Any:
        return json.loads(self.insist("cluster sites --json"))

    def wait_in_step(self) -> None:
        self.run(f"cluster sites wait --timeout {STEP_PATIENCE}")

    def wait_for_health(self) -> None:
        eventually(self.expect_health, STEP_PATIENCE)
        self.wait_in_step()
