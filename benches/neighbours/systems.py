"""POHMELFS and GlusterFS with their default options, three replicas, and a mount on each client."""

import shutil
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from pykit.bridged import Machine
from pykit.cluster import Cluster, Mount
from pykit.processes import Process, Word, run
from pykit.waiting import eventually, until

from .hardware import Hardware, is_mounted


class System(Protocol):
    hardware: Hardware
    paths: list[Path]
    """The mount point of each client."""

    def remount(self) -> None:
        """Empties the caches of the clients."""


class Pohmelfs:
    """A cluster as after a plain `pohmelfs init`: metadata and blocks share each machine's disk."""

    def __init__(self, hardware: Hardware, program: Path) -> None:
        self.hardware = hardware
        self.cluster = cluster = Cluster(program, hardware.root, hardware.logs)
        servers = hardware.network.servers
        first = hardware.disks[0]
        hosts = ",".join(server.address for server in servers)
        cluster.run(
            f"init --hosts {hosts}", "--out", cluster.state, "--meta-dir", first, "--data-dirs", first
        )
        cluster.variables["POHMELFS_CLUSTER"] = ",".join(f"{server.address}:7000" for server in servers)
        cluster.variables["POHMELFS_KEY"] = str(cluster.key("admin"))
        hardware.cleanup.callback(cluster.expect_no_panic)
        for server, disk in zip(servers, hardware.disks, strict=True):
            config = self._config(server)
            config.write_text(config.read_text().replace(str(first), str(disk)))
            self._serve("meta", server)
        self.data_servers = [self._serve("data", server) for server in servers]
        eventually(cluster.expect_health)
        self._mounts = [self._mount(client) for client in hardware.network.clients]
        self.paths = [mount.path for mount in self._mounts]

    def _config(self, server: Machine) -> Path:
        return self.cluster.state / f"{server.address}.toml"

    def _serve(self, role: str, server: Machine) -> Process:
        # A Unix socket would bypass the links.
        words = (role, "--set=unix_socket=false", "--config", self._config(server))
        process = self.cluster.process(f"{role}-{server.number}", *words, place=server.enter)
        self.hardware.start(process)
        return process

    def _mount(self, client: Machine) -> Mount:
        mount = Mount(self.cluster, f"mount-{client.number}", self.cluster.launcher(client.enter))
        self.hardware.cleanup.callback(mount.crash)
        mount.start()
        return mount

    def remount(self) -> None:
        for mount in self._mounts:
            mount.restart()


class Gluster:
    """Its processes see neither the volumes nor the sockets of a GlusterFS that runs on this machine."""

    OWN_DIRECTORIES = """
        for dir in /var/lib/glusterd /var/log/glusterfs /run; do
            mkdir -p "$0$dir" && mount -n --bind "$0$dir" "$dir" || exit
        done
        exec "$@"
    """

    @staticmethod
    def is_installed() -> bool:
        return all(map(shutil.which, ("glusterd", "gluster", "glusterfs")))

    def __init__(self, hardware: Hardware) -> None:
        self.hardware = hardware
        servers = hardware.network.servers
        for server in servers:
            # The bricks end with the PID namespace of their daemon.
            words = self._on(server, "--pid", "--mount-proc", "--kill-child")
            log = hardware.logs / f"glusterd-{server.number}.log"
            hardware.start(Process(log, *words, "glusterd", "--no-daemon"))
        for server in servers[1:]:
            self._order("peer", "probe", server.address)
        bricks = [f"{one.address}:{disk}/brick" for one, disk in zip(servers, hardware.disks, strict=True)]
        self._order("volume", "create", "bench", "replica", "3", *bricks)
        self._order("volume", "start", "bench")
        self.paths = [hardware.root / f"mount-{client.number}" for client in hardware.network.clients]
        self._clients = list(map(self._client, hardware.network.clients, self.paths))
        hardware.cleanup.callback(self._unmount)
        self.remount()

    def _on(self, server: Machine, *namespaces: str) -> Sequence[Word]:
        home = self.hardware.root / server.name
        return (*server.enter, "unshare", "--mount", *namespaces, "sh", "-c", self.OWN_DIRECTORIES, home)

    def _order(self, *words: str) -> None:
        """Repeats the order while the daemons start and find each other."""
        first = self.hardware.network.servers[0]
        eventually(lambda: run(*self._on(first), "gluster", "--mode=script", *words))

    def _client(self, client: Machine, path: Path) -> Process:
        path.mkdir()
        volume = (f"--volfile-server={self.hardware.network.servers[0].address}", "--volfile-id=bench")
        log = self.hardware.logs / f"{path.name}.log"
        return Process(log, *client.enter, "glusterfs", "--no-daemon", f"--log-file={log}", *volume, path)

    def _unmount(self) -> None:
        for client, path in zip(self._clients, self.paths, strict=True):
            client.discard(signal.SIGKILL)
            if is_mounted(path):
                run("umount", "-n", "-i", "-c", "--lazy", path)

    def remount(self) -> None:
        self._unmount()
        for client, path in zip(self._clients, self.paths, strict=True):
            client.start()
            self._await_replicas(client, path)

    def _await_replicas(self, client: Process, path: Path) -> None:
        def reaches_all_bricks() -> bool:
            probe = path / "probe"
            probe.touch()
            count = sum((disk / "brick/probe").exists() for disk in self.hardware.disks)
            probe.unlink()
            return count == len(self.hardware.disks)

        until(path.name, lambda: client.pid() and is_mounted(path))
        # A client refuses calls until it has connected to most bricks.
        eventually(lambda: run("touch", path))
        until("three replicas", reaches_all_bricks)
