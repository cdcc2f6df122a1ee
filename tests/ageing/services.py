"""An S3 gateway whose object versions only a lifecycle rule removes, and the writer of an audit log."""

import itertools
import json
import os
import signal
from typing import Any

import boto3  # type: ignore[import-untyped]
from botocore.config import Config  # type: ignore[import-untyped]
from botocore.exceptions import BotoCoreError, ClientError  # type: ignore[import-untyped]

from pykit.bridged import BridgedCluster
from pykit.waiting import Failure, eventually

from .timeline import DAY, Timeline

ADDRESS = "127.0.0.1:9000"
"""In the network namespace of the test."""
RULE = {
    "Status": "Enabled",
    "Filter": {},
    "Expiration": {"Days": 2},
    "NoncurrentVersionExpiration": {"NoncurrentDays": 2},
}


class Services:
    def __init__(self, cluster: BridgedCluster, timeline: Timeline) -> None:
        self.cluster, self.timeline = cluster, timeline
        self.audit_log = cluster.state / "audit.jsonl"
        self.serials = itertools.count()
        self.key: dict[str, str] = {}

    def start(self) -> None:
        os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
        self.key = json.loads(self.cluster.insist("keys s3 add ageing --json"))
        self.cluster.insist("versioning allow /")
        self._start("gateway", "s3", f"--listen={ADDRESS}", f"--lifecycle-day={DAY}s")
        self._call("create_bucket")
        # The events of all files would fill the servers' backlogs for two hours, and look like a leak.
        self._start("audit", "watch", "/versions", f"--audit-log={self.audit_log}")
        self._call("put_bucket_versioning", VersioningConfiguration={"Status": "Enabled"})
        self._call("put_bucket_lifecycle_configuration", LifecycleConfiguration={"Rules": [RULE]})

    def step(self) -> None:
        """Each key gets three versions, and is never used again."""
        self._call("put_object", Key=str(next(self.serials) // 3), Body=os.urandom(20_000))
        self.timeline.count("object versions")

    def finish(self) -> None:
        # This fails until the rule has removed the last version and marker.
        self._call("delete_bucket")
        audit, gateway = self.cluster.services.pop(), self.cluster.services.pop()
        # The audit ends by itself when its directory is removed.
        audit.discard(signal.SIGTERM)
        gateway.stop(signal.SIGTERM)
        self.cluster.run("keys s3 revoke ageing")
        with self.audit_log.open() as log:
            events = [json.loads(line) for line in log]
        self.timeline.count("audit records", len(events))
        gap_count = sum(event["event"] == "gap" for event in events)
        self.timeline.count("audit gaps", gap_count)
        added = [event["version_id"] for event in events if event["event"] == "version_added"]
        if len(set(added)) < len(added):
            raise Failure(f"{self.audit_log} has a version twice")
        if len(added) < (1 if gap_count else self.timeline.counts["object versions"]):
            raise Failure(f"{self.audit_log} has only {len(added)} versions")

    def _start(self, name: str, *words: str) -> None:
        self.cluster.services.append(self.cluster.process(name, *words))
        self.cluster.services[-1].start()

    def _call(self, name: str, **arguments: Any) -> None:
        def attempt() -> None:
            # Threads do not share descriptors here, so no connection outlives its call.
            client = boto3.client(
                "s3",
                "us-east-1",
                endpoint_url=f"http://{ADDRESS}",
                aws_access_key_id=self.key["id"],
                aws_secret_access_key=self.key["secret"],
                config=Config(proxies={}),
            )
            try:
                getattr(client, name)(Bucket="versions", **arguments)
            except (BotoCoreError, ClientError) as error:
                raise Failure(f"{name}: {error}") from error
            finally:
                client.close()

        eventually(attempt)
