"""A locked bucket behind an S3 gateway. Only a lifecycle rule removes its versions.

The rule is due long before a retention ends, so it tries to remove every locked version.
Holds: a version can be read, and cannot be deleted, until `Version.locked_until`.
"""

import itertools
import json
import math
import os
import random
import signal
import time
from contextlib import closing
from dataclasses import dataclass
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

import boto3  # type: ignore[import-untyped]
from botocore.config import Config  # type: ignore[import-untyped]
from botocore.exceptions import BotoCoreError, ClientError  # type: ignore[import-untyped]

from pykit.bridged import BridgedCluster
from pykit.waiting import Failure, eventually

from . import files
from .audit import Audit
from .timeline import DAY, Timeline

ADDRESS = "127.0.0.1:9000"
"""In the network namespace of the test."""
NAME = "vault"
RULE = {
    "Status": "Enabled",
    "Filter": {},
    "Expiration": {"Days": 2},
    "NoncurrentVersionExpiration": {"NoncurrentDays": 2},
}
RETENTION_DAYS = 9
SIZE = 20_000
HELD_SIZES = (100, 3_000, 20_000, 150_000, 600_000, 5_000_000)
"""These versions have a legal hold for the whole run, so they go through all its repairs."""


@dataclass(frozen=True)
class Version:
    key: str
    id: str
    data: bytes
    locked_until: float

    def is_locked(self) -> bool:
        return time.time() < self.locked_until


class Bucket:
    def __init__(self, cluster: BridgedCluster, timeline: Timeline, audit: Audit, seed: int) -> None:
        self.cluster, self.timeline, self.audit = cluster, timeline, audit
        self.gateway = cluster.process("gateway", "s3", f"--listen={ADDRESS}", f"--lifecycle-day={DAY}s")
        self.random = random.Random(f"{seed} {NAME}")
        self.serials = itertools.count()
        self.key: dict[str, str] = {}
        self.held: list[Version] = []
        self.retained: list[Version] = []

    def start(self) -> None:
        os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
        self.key = json.loads(self.cluster.insist("keys s3 add ageing --bypass-governance --json"))
        self.cluster.insist("versioning allow /")
        self.gateway.start()
        self.cluster.services.append(self.gateway)
        self._insist("create_bucket", ObjectLockEnabledForBucket=True)
        self._insist("put_bucket_lifecycle_configuration", LifecycleConfiguration={"Rules": [RULE]})
        self.held = [self._put("held", size, math.inf, ObjectLockLegalHoldStatus="ON") for size in HELD_SIZES]

    def step(self) -> None:
        """Each key gets three versions, and is never used again."""
        key = str(next(self.serials) // 3)
        self.retained.append(eventually(lambda: self._put_retained(key)))
        self.retained = [version for version in self.retained if version.is_locked()]
        self._try_lock(self.random.choice([self.random.choice(self.held), *self.retained]))

    def verify(self) -> None:
        for version in (*self.retained, *self.held):
            self._try_lock(version)

    def finish(self) -> None:
        for version in self.held:
            off = {"Status": "OFF"}
            self._insist("put_object_legal_hold", Key=version.key, VersionId=version.id, LegalHold=off)
        # This fails until the last retention has ended, and the rule has removed all versions and markers.
        self._insist("delete_bucket")
        self.cluster.services.remove(self.gateway)
        self.gateway.stop(signal.SIGTERM)
        self.cluster.run("keys s3 revoke ageing")

    def _put_retained(self, key: str) -> Version:
        until = int(time.time()) + RETENTION_DAYS * DAY
        date = datetime.fromtimestamp(until, timezone.utc)
        return self._put(key, SIZE, until, ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=date)

    def _put(self, key: str, size: int, locked_until: float, **lock: Any) -> Version:
        data = self.random.randbytes(size)
        version_id = self._call("put_object", Key=key, Body=data, **lock)["VersionId"]
        self.audit.expect("version_added", version_id)
        self.timeline.count("object versions")
        return Version(key, version_id, data, locked_until)

    def _try_lock(self, version: Version) -> None:
        names = {"Key": version.key, "VersionId": version.id}
        deletion = self._insist("delete_object", "AccessDenied", BypassGovernanceRetention=True, **names)
        found = self._insist("get_object", "NoSuchVersion", **names)
        # A fault may have delayed the requests until the end of the retention.
        if not version.is_locked():
            return
        path = Path(NAME, f"{version.key}?versionId={version.id}")
        if deletion is not None:
            raise Failure(f"{path} was deleted in spite of its lock")
        if found is None:
            raise Failure(f"{path} is gone in spite of its lock")
        files.compare(path, found["Body"], version.data)
        self.timeline.count("locked versions whole after a refused deletion")

    def _insist(self, name: str, refusal: str | None = None, **arguments: Any) -> Any:
        return eventually(lambda: self._call(name, refusal, **arguments))

    def _call(self, name: str, refusal: str | None = None, **arguments: Any) -> Any:
        """None if the gateway answers with the error code `refusal`."""
        # Threads do not share descriptors here, so no connection outlives its call.
        client = boto3.client(
            "s3",
            "us-east-1",
            endpoint_url=f"http://{ADDRESS}",
            aws_access_key_id=self.key["id"],
            aws_secret_access_key=self.key["secret"],
            config=Config(proxies={}),
        )
        with closing(client):
            try:
                answer = getattr(client, name)(Bucket=NAME, **arguments)
                if "Body" in answer:
                    answer["Body"] = answer["Body"].read()
                return answer
            except (BotoCoreError, ClientError) as error:
                if isinstance(error, ClientError) and error.response["Error"]["Code"] == refusal:
                    return None
                raise Failure(f"{name}: {error}") from error
