"""A cluster from `pohmelfs init`, and two clients with a mount each, in network namespaces on one bridge."""

import signal
import threading
from dataclasses import dataclass, field
from pathlib import Path

from .cluster import Cluster, Mount
from .namespaces import Switch, enter, ip, with_memory
from .processes import Process
from .waiting import eventually


@dataclass(frozen=True)
class Shape:
    hosts: int
    disks: tuple[str, ...]
    fast_disk: str | None
    settings: dict[str, str]
    mount_options: str
    memory_mib: dict[str, int] = field(default_factory=dict)
    """The memory by which the named servers size their caches. The others use that of the real machine."""


class Machine:
    def __init__(self, switch: Switch, number: int) -> None:
        self.number = number
        self.name = f"host{number}"
        self.address = f"{switch.subnet}.{number}"
        self.enter = enter(self.name)
        self.processes: list[Process] = []
        switch.add_host(self.name, self.address)

    def cut(self) -> None:
        """Drops all packets silently: the link of the machine stays up."""
        ip(f"link set {self.name} nomaster")

    def connect(self) -> None:
        ip(f"link set {self.name} master switch")

    def start(self) -> None:
        for process in self.processes:
            process.start()

    def stop(self, how: signal.Signals) -> None:
        for process in self.processes:
            process.stop(how)


class MachineMount(Mount):
    """A mount on a machine of its own."""

    def __init__(self, cluster: Cluster, switch: Switch, number: int, options: str) -> None:
        self.machine = Machine(switch, 10 + number)
        launcher = cluster.launcher(self.machine.enter)
        super().__init__(cluster, f"mount-{number}", launcher, f"{self.OWN_CLIENT},{options}")
        self.machine.processes.append(self.process)
        self.in_use = threading.RLock()


class BridgedCluster(Cluster):
    def __init__(self, out: Path, shape: Shape) -> None:
        super().__init__(out / "state/pohmelfs", out / "state", out / "logs")
        self.shape = shape
        self.logs.mkdir()
        switch = Switch("10.77.0")
        self.hosts = [Machine(switch, number) for number in range(1, shape.hosts + 1)]
        self.variables["POHMELFS_CLUSTER"] = ",".join(f"{host.address}:7000" for host in self.hosts[:3])
        self.variables["POHMELFS_KEY"] = str(self.key("admin"))
        self.mounts = [MachineMount(self, switch, number, shape.mount_options) for number in (1, 2)]
        self.services: list[Process] = []
        self.disks = [self.state / name for name in (*shape.disks, shape.fast_disk) if name]

    def start(self) -> None:
        for disk in self.disks:
            disk.mkdir()
        self.run(
            f"init --hosts {','.join(host.address for host in self.hosts)}",
            *("--out", self.state, "--meta-dir", self.state),
            *("--data-dirs", ",".join(str(self.state / name) for name in self.shape.disks)),
            *(("--fast-dirs", self.disks[-1]) if self.shape.fast_disk else ()),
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
        self.expect_no_panic()

    def _server(self, host: Machine, role: str) -> Process:
        words = ["data", "--fast"] if role == "fast" else [role]
        other = "data." if role == "meta" else "meta."
        # A Unix socket would bypass the cuts.
        settings = {"unix_socket": "false", **self.shape.settings}
        words += [f"--set={key}={value}" for key, value in settings.items() if not key.startswith(other)]
        name, place = f"{role}-{host.number}", host.enter
        if mib := self.shape.memory_mib.get(name):
            place += with_memory(mib, self.state / f"{name}.meminfo")
        return self.process(name, *words, "--config", self.config(host), place=place)

    def config(self, host: Machine) -> Path:
        return self.state / f"{host.address}.toml"

    def processes(self) -> list[Process]:
        machines = self.hosts + [mount.machine for mount in self.mounts]
        return [process for machine in machines for process in machine.processes] + self.services
