"""The servers and clients of a stored cluster. Every released program understands their configuration."""

import base64
import hashlib
import signal
from pathlib import Path

from pykit.cluster import Mount
from pykit.loopback import LoopbackCluster
from pykit.processes import run
from pykit.waiting import eventually

# The levels that brought these features.
KEYS = POLICIES = 3
SNAPSHOTS = OBJECTS = 4
CODED_WRITES = 5
TIERS = 6
VERSIONS = AUDIT = 7


def archive_of(level: int) -> Path:
    return Path(__file__).parent / f"level-{level}.tar.xz"


class StoredCluster(LoopbackCluster):
    """One metadata server, so that no stored address matters."""

    def __init__(self, program: Path, state: Path, level: int) -> None:
        super().__init__(program, state, meta_count=1, has_keys=level >= KEYS)
        self.level = level
        """The level at which the cluster is stored, which decides its features."""

    def start_servers(self, *meta_settings: str) -> None:
        self.start_meta(1, *meta_settings)
        for number in (1, 2, 3):
            self.start_data(number)
        if self.level >= TIERS:
            for number in (4, 5):
                self.start_data(number, 'tier = "fast"')
        self.wait_for_data_servers()
        eventually(self.expect_health)

    def stop_servers(self) -> None:
        """One data server crashes, so that it keeps its journal."""
        self.metas[1].stop(signal.SIGTERM)
        for number, server in self.datas.items():
            server.stop(signal.SIGKILL if number == 1 else signal.SIGTERM)

    def current_level(self) -> int:
        return int(self.status()["level"])

    def mount(self, *options: str) -> Mount:
        return self.start_mount(",".join(["noatime", *options]))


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
