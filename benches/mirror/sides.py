"""Two clusters, each in a network namespace, and the line between them."""

import contextlib
import hashlib
import json
import multiprocessing
import os
import re
import shlex
import signal
import stat
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pykit.cluster import Cluster, Mount
from pykit.namespaces import enter, ip
from pykit.processes import Process, Word, run
from pykit.waiting import Failure, eventually, until
from sites import network, relay

ROUND_TRIP_MS = 50
RATE_MBIT = 100
LINE = network.Link(network.SITES, ROUND_TRIP_MS)
HTTP = "127.0.0.1:8001"
DIR = "data"
FIRST_ROUND_PATIENCE = 3600


def address_of(place: str) -> str:
    return f"{network.subnet(place)}.254"


def make_line() -> None:
    for place in network.SITES:
        ip(f"netns add {place}")
        ip(f"-n {place} link set lo up")
        ip(f"-n {place} address add {address_of(place)}/32 dev lo")
    lanes = LINE.make()
    for here, there in (LINE.ends, LINE.ends[::-1]):
        network.limit_rate(here, f"to-{there}", RATE_MBIT)
    multiprocessing.get_context("fork").Process(target=relay.carry, args=(lanes,), daemon=True).start()


def require(holds: object, complaint: str) -> None:
    if not holds:
        raise Failure(complaint)


def report(what: str, value: float, aim: float | None = None) -> None:
    verdict = "" if aim is None else f" (aim {aim:g}: {'reached' if value <= aim else 'MISSED'})"
    print(f"  {what}: {value:.3f}{verdict}")


def fingerprint(root: Path) -> dict[str, tuple[object, ...]]:
    found: dict[str, tuple[object, ...]] = {}
    for path in root.rglob("*"):
        at = path.lstat()
        digest = hashlib.sha1(path.read_bytes()).digest() if stat.S_ISREG(at.st_mode) else None
        attributes = (at.st_mode, at.st_uid, at.st_gid, at.st_nlink, at.st_mtime_ns)
        found[str(path.relative_to(root))] = (*attributes, digest)
    return found


class Side(Cluster):
    """One metadata server, data servers that keep one replica, a mount, and the server of the shell."""

    def __init__(self, program: Path, out: Path, part: str, place: str) -> None:
        super().__init__(program, out / "state" / part / place, out / "logs" / part / place)
        self.state.mkdir(parents=True)
        self.logs.mkdir(parents=True)
        self.place, self.address = place, address_of(place)
        self.client_place = enter(place)
        self.variables["POHMELFS_KEYS"] = str(self.key("admin").parent)
        self.run(f"keys init --hosts={self.address}")
        self.variables["POHMELFS_KEY"] = str(self.key("admin"))
        self.variables["POHMELFS_CLUSTER"] = f"{self.address}:7000"
        self.mount = Mount(self, "mount", self.launcher())
        self.dir = DIR
        self.servers: list[Process] = []
        self._started: list[Process] = []

    @property
    def tree(self) -> Path:
        return self.mount.path / self.dir

    def configure(self, data_count: int, *meta_settings: str) -> None:
        meta = f"{self.address}:7000"
        self._add_server(
            "meta",
            1,
            f'listen = "{meta}"',
            f'http_listen = "{HTTP}"',
            f'directory = "{self.state}/meta"',
            f'peers = [{{node = 1, name = "meta-1", address = "{meta}"}}]',
            "replicas = 1",
            "durable_min = 1",
            *meta_settings,
        )
        for node in range(101, 101 + data_count):
            self._add_server(
                "data",
                node,
                f'listen = "{self.address}:{7000 + node}"',
                f'directories = ["{self.state}/blocks/{node}"]',
                f'meta_servers = ["{meta}"]',
                f"reserve_bytes = {4 << 20}",
            )
            (self.state / f"blocks/{node}").mkdir(parents=True)

    def _add_server(self, role: str, node: int, *lines: str) -> None:
        name = f"{role}-{node}"
        config = self.state / f"{name}.toml"
        # A Unix socket would bypass the line.
        common = [f'name = "{name}"', f"node = {node}", "unix_socket = false"]
        config.write_text("\n".join([*common, f'key_file = "{self.key(self.address)}"', *lines]))
        self.servers.append(self.process(name, role, "--config", config))

    def spawn(self, name: str, *command: Word) -> Process:
        process = Process(self.log(name), *self.launcher(), *command)
        process.start()
        self._started.append(process)
        return process

    def start(self) -> None:
        for server in self.servers:
            server.start()
        self.spawn("shell", sys.executable, "-m", "mirror.shell", "--serve", self.address)

        def is_up() -> bool:
            states = [server["state"] for server in self.status().get("data", [])]
            return all(server.pid() for server in self.servers) and states == ["up"] * (len(self.servers) - 1)

        until(f"the servers of {self.place}", is_up)
        self.mount.start()

    def destroy(self) -> None:
        """Kills all processes in the namespace, also the children of the database."""

        def is_empty() -> bool:
            pids = run("ip", "netns", "pids", self.place).split()
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            return not pids

        until(f"the end of {self.place}", is_empty)
        for process in (*self._started, *self.servers, self.mount.process):
            process.discard(signal.SIGKILL)
        self._started.clear()
        self.mount.crash()

    def document(self, words: str, *more: Word) -> Any:
        return json.loads(self.run(words, *more))

    def mirror(self, command: str, *more: Word) -> Any:
        return self.document(f"mirror {command} /{self.dir} --json", *more)

    def end(self) -> Any:
        return self.mirror("status")["mirrors"][0]

    def snapshots(self) -> list[str]:
        return [row["name"] for row in self.rows("snapshot ls")]

    def metric(self, name: str) -> float:
        text = run(*self.client_place, "curl", "-fsS", "--noproxy", "*", f"http://{HTTP}/metrics")
        values = re.findall(rf"^{name}(?:{{.*}})? (\S+)$", text, re.MULTILINE)
        require(values, f"{self.place} has no metric {name}")
        return sum(map(float, values))


@dataclass
class Pair:
    source: Side
    target: Side
    transport: str

    def way_to(self, side: Side) -> tuple[Word, ...]:
        if self.transport == "direct":
            return ("--to", f"pohmelfs://{side.address}:7000/{side.dir}", "--to-key", side.key("admin"))
        shell = shlex.join([sys.executable, "-m", "mirror.shell"])
        program = shlex.quote(str(side.program))
        return ("--to", f"{side.address}:/{side.dir}", "--ssh", shell, "--remote-program", program)

    def set_up(self) -> None:
        # A new cluster needs a moment to reach the newest format level.
        eventually(lambda: self.source.mirror("setup", *self.way_to(self.target)), 30)

    def start_runner(self, interval_secs: int) -> Process:
        words = ("mirror", "run", f"/{self.source.dir}", "--json", f"--interval={interval_secs}s")
        return self.source.spawn("runner", self.source.program, *words, *self.way_to(self.target))

    def rounds(self) -> list[Any]:
        """What the runners of the source have reported."""
        lines = self.source.log("runner").read_text().split("\n")[:-1]
        return [json.loads(line) for line in lines if line.startswith("{")]

    def wait_for_target(self, runner: Process, patience: float = 300) -> None:
        """Returns when the target has all from before this call."""
        now = time.time_ns()

        def has_arrived() -> bool:
            runner.pid()
            end = self.target.end()
            return bool(end["has_complete_round"] and end["as_of_ns"] >= now)

        until("a round", has_arrived, patience)

    def wait_for_idle_round(self, runner: Process) -> None:
        # The first round may have begun before this call.
        skipped = len(self.rounds()) + 1
        until(
            "a round without changes",
            lambda: runner.pid() and any(one["snapshot"] is None for one in self.rounds()[skipped:]),
            600,
        )

    def catch_up(self) -> None:
        """Without a runner."""
        flags = ("--once", *self.way_to(self.target))
        until("a round without changes", lambda: self.source.mirror("run", *flags)["snapshot"] is None)

    def compare(self, below: str = "") -> None:
        ours, theirs = (fingerprint(side.tree / below) for side in (self.source, self.target))
        require(ours, f"the source has nothing in /{self.source.dir}/{below}")
        differing = sorted(name for name in ours | theirs if ours.get(name) != theirs.get(name))
        require(not differing, f"the sides differ in {len(differing)} files, such as {differing[:5]}")


def is_line_busy() -> bool:
    before = LINE.carried()
    time.sleep(0.05)
    return LINE.carried() - before > 32 << 10
