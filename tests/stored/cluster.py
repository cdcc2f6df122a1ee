"""The servers and clients of a stored cluster. Every released program understands their configuration."""

import base64
import hashlib
import json
import shutil
import signal
from pathlib import Path
from typing import Any

from pykit.cluster import Mount
from pykit.loopback import HOST, LoopbackCluster
from pykit.processes import Word, run
from pykit.waiting import Failure, eventually

# The levels that brought these features.
KEYS = POLICIES = 3
SNAPSHOTS = OBJECTS = 4
CODED_WRITES = 5
TIERS = 6
VERSIONS = AUDIT = 7
LOG_REUSE = MIRRORS = LIMITS = VERSION_SAFEGUARDS = 8

VOTERS = 7
"""The first level with an archive of three voters."""
SERVED = 8
"""Below this level, a cluster only migrates."""

DUMP = "metadata.dump"


def archive_of(kind: str, level: int) -> Path:
    return Path(__file__).parent / f"{kind}-{level}.tar.xz"


def extract(kind: str, level: int, state: Path, *flags: str) -> None:
    run("tar", "--extract", "-f", archive_of(kind, level), "-C", state, *flags)


class StoredCluster(LoopbackCluster):
    """One metadata server, so that no stored address matters."""

    META_COUNT = 1

    def __init__(self, program: Path, state: Path, level: int) -> None:
        super().__init__(program, state, self.META_COUNT, has_keys=level >= KEYS)
        self.level = level
        """The level at which the cluster is stored, which decides its features."""

    def start_data_servers(self) -> None:
        for number in (1, 2, 3):
            self.start_data(number)
        if self.level >= TIERS:
            for number in (4, 5):
                self.start_data(number, 'tier = "fast"')

    def start_servers(self, *meta_settings: str) -> None:
        for number in range(1, self.META_COUNT + 1):
            self.start_meta(number, *meta_settings)
        self.start_data_servers()

    def wait_for_health(self) -> None:
        """The writer of a stored audit log never returns, so the health may name it."""

        def expect_no_other_fault() -> None:
            findings = self.status().get("findings", [])
            faults = {finding["code"] for finding in findings if finding["severity"] != "note"}
            if faults != {"audit-log-behind"}:
                self.expect_health()

        self.wait_for_data_servers()
        eventually(expect_no_other_fault)

    def stop_servers(self) -> None:
        """One data server crashes, so that it keeps its journal."""
        for server in self.metas.values():
            server.stop(signal.SIGTERM)
        for number, server in self.datas.items():
            server.stop(signal.SIGKILL if number == 1 else signal.SIGTERM)

    def kill_servers(self) -> None:
        for server in (*self.metas.values(), *self.datas.values()):
            server.stop(signal.SIGKILL)

    def discard_views(self) -> None:
        """As after a power loss, each metadata server will read its snapshot, and apply its log again."""
        for note in self.state.glob("meta-*/state/view.json"):
            note.unlink()
        for view in self.state.glob("meta-*/state/view-*"):
            shutil.rmtree(view)

    def current_level(self) -> int:
        """0 if no server answers."""
        return int(self.status().get("level", 0))

    def expected(self) -> Any:
        return json.loads((self.state / "expected.json").read_text())

    def expect_refusal(self, reason: str, words: str, *more: Word) -> None:
        done = self.attempt(words, *more)
        if done.returncode == 0 or reason not in done.stderr:
            raise Failure(f"`{words}` {more} is not refused with {reason!r}: {done.stdout}{done.stderr}")

    def mount(self, *options: str) -> Mount:
        return self.start_mount(",".join(["noatime", *options]))


class ThreeVoters(StoredCluster):
    """Voters store each other's addresses. So the ports are fixed, and the network must be private."""

    META_COUNT = 3

    def __init__(self, program: Path, state: Path, level: int) -> None:
        super().__init__(program, state, level)
        self.addresses = [f"{HOST}:{port}" for port in (7001, 7002, 7003)]
        self.variables["POHMELFS_CLUSTER"] = ",".join(self.addresses)


class Gateway:
    def __init__(self, cluster: StoredCluster, key: dict[str, str]) -> None:
        self._process, self._url = cluster.start_gateway()
        self._key = key

    def close(self) -> None:
        self._process.stop(signal.SIGTERM)

    def request(self, method: str, target: str, body: str = "", *headers: str) -> str:
        """Older versions of curl sign a query as it is, so its names must be sorted, and each needs a `=`."""
        headers += (
            f"x-amz-content-sha256: {hashlib.sha256(body.encode()).hexdigest()}",
            f"content-md5: {base64.b64encode(hashlib.md5(body.encode()).digest()).decode()}",
            "content-type: text/plain",
        )
        return run(
            *("curl", "--disable", "--no-progress-meter", "--fail-with-body", "--noproxy", "*"),
            *("--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{self._key['id']}:{self._key['secret']}"),
            *(word for header in headers for word in ("--header", header)),
            *(["--head"] if method == "HEAD" else ["--request", method, "--data-raw", body]),
            f"{self._url}/{target}",
        )
