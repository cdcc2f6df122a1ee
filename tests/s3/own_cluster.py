"""A cluster for one test, which may kill its servers, fill its disks and shift its clocks."""

import contextlib
import json
import os
import re
import shutil
import socket
import struct
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from world import PROGRAM, client, until

NODES = (1, 2, 3)
DISK_MIB = 48
NO_FOLLOWING = ("--internal-only", "--no-canonicalize")


class OwnCluster(contextlib.ExitStack):
    """Three metadata servers and three data servers, with keys. `close` ends all that was started."""

    def found(self, small_disks: bool = False) -> None:
        self.dir = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.addresses = [self._reserve_address() for _ in NODES]
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("POHMELFS_")}
        self.env["POHMELFS_KEYS"] = str(self.dir / "keys")
        self.run("keys", "init", "--hosts=127.0.0.1")
        self.env |= {"POHMELFS_CLUSTER": ",".join(self.addresses), "POHMELFS_KEY": self.key("admin")}
        source = Path(__file__).parent.parent / "kit/clock.c"
        subprocess.run(["cc", "-shared", "-fPIC", source, "-ldl", "-o", self.dir / "clock.so"], check=True)
        self.metas: dict[int, subprocess.Popen[str]] = {}
        for node in NODES:
            disk = self.dir / f"data-{node}"
            disk.mkdir()
            if small_disks:
                subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m", "none", disk], check=True)
                self.callback(subprocess.run, ["umount", "--lazy", disk], check=True)
            self._configure(node)
            self._start_meta(node)
            self.start("data", f"--config={self.dir}/{node}.toml")
        until("the data servers", self._has_data_servers)

    def _reserve_address(self) -> str:
        """A socket that does not listen keeps the port while its server is down."""
        holder = self.enter_context(socket.socket())
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{holder.getsockname()[1]}"

    def key(self, name: str) -> str:
        return f"{self.dir}/keys/{name}.key"

    def _configure(self, node: int) -> None:
        peers = [f'{{node = {n}, name = "meta-{n}", address = "{self.addresses[n - 1]}"}}' for n in NODES]
        (self.dir / f"clock-{node}").write_bytes(bytes(8))
        (self.dir / f"{node}.toml").write_text(f"""
            [meta]
            node = {node}
            name = "meta-{node}"
            listen = "{self.addresses[node - 1]}"
            directory = "{self.dir}/meta-{node}"
            key_file = "{self.key("127.0.0.1")}"
            peers = [{", ".join(peers)}]
            timers.rewrite_ms = "500ms"
            [data]
            node = {100 + node}
            name = "data-{node}"
            listen = "127.0.0.1:0"
            directories = ["{self.dir}/data-{node}"]
            key_file = "{self.key("127.0.0.1")}"
            meta_servers = {json.dumps(self.addresses)}
            reserve_bytes = "4MiB"
        """)

    def _start_meta(self, node: int) -> None:
        clock = {"LD_PRELOAD": f"{self.dir}/clock.so", "SIEGE_CLOCK": f"{self.dir}/clock-{node}"}
        self.metas[node] = self.start("meta", f"--config={self.dir}/{node}.toml", **clock)
        until(f"the port of meta-{node}", lambda: self._listens(node))

    def _listens(self, node: int) -> bool:
        host, port = self.addresses[node - 1].split(":")
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port))) == 0

    def _status(self) -> Any:
        return json.loads(self.attempt("status", "--json").stdout or "{}")

    def _has_data_servers(self) -> bool:
        return [server["state"] for server in self._status().get("data", [])] == ["up"] * len(NODES)

    def attempt(self, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([PROGRAM, *words], env=self.env, text=True, capture_output=True, timeout=120)

    def run(self, *words: str) -> str:
        ended = self.attempt(*words)
        assert ended.returncode == 0, ended
        return ended.stdout

    def start(self, *words: str, **env: str) -> subprocess.Popen[str]:
        command = [PROGRAM, "--log=error", *words]
        process = subprocess.Popen(command, env=self.env | env, stdout=subprocess.PIPE, text=True)
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def access_key(self, name: str, *flags: str) -> dict[str, str]:
        return dict(json.loads(self.run("keys", "s3", "add", name, "--json", *flags)))

    def gateway(self, key: dict[str, str], *flags: str) -> tuple[subprocess.Popen[str], Any]:
        process = self.start("s3", "--listen=127.0.0.1:0", *flags)
        assert process.stdout
        return process, client(process.stdout.readline().strip(), key)

    def mount(self, key: str, *options: str) -> Path:
        path = Path(tempfile.mkdtemp(dir=self.dir))
        self.callback(subprocess.run, ["umount", "--lazy", *NO_FOLLOWING, path])
        words = ["--foreground", "-o", ",".join(["separate", "nosupervisor", *options]), str(path)]
        self.start("mount", *words, POHMELFS_KEY=self.key(key))
        until("the mount", path.is_mount)
        return path

    def leader(self) -> int:
        seen = []
        until("a leader", lambda: seen.append(self._status().get("leader")) or seen[-1])
        return int(seen[-1])

    def kill_leader(self) -> None:
        """Starts it again once another server leads."""
        node = self.leader()
        self.metas[node].kill()
        self.metas[node].wait()
        until("another leader", lambda: self.leader() != node)
        self._start_meta(node)

    def shift_clock(self, node: int, days: int) -> None:
        # The server has mapped the file, so it must not be truncated.
        with (self.dir / f"clock-{node}").open("r+b") as file:
            file.write(struct.pack("q", days * 86_400 * 10**9))

    def damage(self, part: bytes) -> None:
        """Overwrites `part` with zeros wherever a data server has stored it."""
        for path in self.dir.glob("data-*/**/*"):
            with contextlib.suppress(IsADirectoryError, FileNotFoundError), path.open("r+b") as file:
                for found in re.finditer(re.escape(part), file.read()):
                    os.pwrite(file.fileno(), bytes(len(part)), found.start())

    def dump_and_restore(self) -> None:
        """The caller has stopped all clients."""
        self.run("dump", f"{self.dir}/dump")
        for node, process in self.metas.items():
            process.kill()
            process.wait()
            shutil.rmtree(self.dir / f"meta-{node}")
        for node in NODES:
            self._start_meta(node)
        self.run("restore", f"{self.dir}/dump")
        until("the data servers", self._has_data_servers)
