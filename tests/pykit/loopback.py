"""A cluster on free ports of 127.0.0.1. It needs root only for its mounts."""

import contextlib
import json
import re
import signal
import socket
import sys
from pathlib import Path

from .cluster import Cluster, Mount
from .processes import Process, Word
from .waiting import until

HOST = "127.0.0.1"


class LoopbackCluster(Cluster):
    """Servers are numbered from 1 in each role. `close` ends all that was started."""

    def __init__(self, program: Path, state: Path, meta_count: int, has_keys: bool = True) -> None:
        super().__init__(program, state, state / "logs")
        self.logs.mkdir()
        self.cleanup = contextlib.ExitStack()
        self.addresses = [self._reserve_address() for _ in range(meta_count)]
        self.metas: dict[int, Process] = {}
        self.datas: dict[int, Process] = {}
        self._has_keys = has_keys
        self._started_count = 0
        self.variables = {"POHMELFS_LOG": "error"}
        if has_keys:
            self.variables["POHMELFS_KEYS"] = str(self.key("admin").parent)
            self.run(f"keys init --hosts={HOST}")
            self.variables["POHMELFS_KEY"] = str(self.key("admin"))
        self.variables["POHMELFS_CLUSTER"] = ",".join(self.addresses)

    def close(self) -> None:
        """Also prints the logged errors, because the directory of the cluster is usually temporary."""
        try:
            self.cleanup.close()
        finally:
            for log in sorted(self.logs.iterdir()):
                for line in log.read_text(errors="replace").splitlines():
                    print(f"{log.stem}: {line}", file=sys.stderr)
        self.expect_no_panic()

    def _reserve_address(self) -> str:
        """A socket that does not listen keeps the port while its server is down."""
        holder = self.cleanup.enter_context(socket.socket())
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind((HOST, 0))
        return f"{HOST}:{holder.getsockname()[1]}"

    def _new_name(self, kind: str) -> str:
        self._started_count += 1
        return f"{kind}-{self._started_count}"

    def _adopt(self, process: Process) -> Process:
        process.start()
        self.cleanup.callback(process.discard, signal.SIGKILL)
        return process

    def _start_server(self, role: str, number: int, lines: list[str], launcher: list[str]) -> Process:
        name = f"{role}-{number}"
        key = [f'key_file = "{self.key(HOST)}"'] if self._has_keys else []
        config = self.state / f"{name}.toml"
        config.write_text("\n".join([f'name = "{name}"', *key, *lines]))
        return self._adopt(Process(self.log(name), *launcher, self.program, role, "--config", config))

    def start_meta(self, number: int, *settings: str, **variables: Word) -> None:
        """Each setting is a line of TOML. Returns when the server listens."""
        address = self.addresses[number - 1]
        peers = [
            f'{{node = {n}, name = "meta-{n}", address = "{at}"}}' for n, at in enumerate(self.addresses, 1)
        ]
        lines = [
            f"node = {number}",
            f'listen = "{address}"',
            f'directory = "{self.state}/meta-{number}"',
            f"peers = [{', '.join(peers)}]",
            *settings,
        ]
        self.metas[number] = self._start_server("meta", number, lines, self.launcher((), **variables))
        until(f"the port of meta-{number}", lambda: self.metas[number].pid() and _listens(address))

    def start_data(self, number: int, *settings: str) -> None:
        lines = [
            f"node = {100 + number}",
            f'listen = "{HOST}:0"',
            f'directories = ["{self.state}/data-{number}"]',
            f"meta_servers = {json.dumps(self.addresses)}",
            f"reserve_bytes = {4 << 20}",
            *settings,
        ]
        self.datas[number] = self._start_server("data", number, lines, self.launcher())

    def wait_for_data_servers(self) -> None:
        def are_up() -> bool:
            states = [server["state"] for server in self.status().get("data", [])]
            return states == ["up" for server in self.datas.values() if server.pid()]

        until("the data servers", are_up)

    def start(self, command: str, *words: Word) -> Process:
        return self._adopt(self.process(self._new_name(command), command, *words))

    def start_gateway(self, *flags: str) -> tuple[Process, str]:
        """Also returns the URL."""
        process = self.start("s3", f"--listen={HOST}:0", *flags)

        def url() -> re.Match[str] | None:
            process.pid()
            return re.search(r"^(http://\S+)\n", process.log.read_text(), re.MULTILINE)

        return process, until("the gateway", url)[1]

    def access_key(self, name: str, *flags: str) -> dict[str, str]:
        return dict(json.loads(self.run("keys s3 add --json", name, *flags)))

    def start_mount(self, options: str, **variables: Word) -> Mount:
        mount = Mount(self, self._new_name("mount"), self.launcher((), **variables), options)
        self.cleanup.callback(mount.crash)
        mount.start()
        return mount


def _listens(address: str) -> bool:
    host, port = address.split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0
