"""What the tests of versions and locks share."""

import uuid
from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from typing import Any

from botocore.exceptions import ClientError
from world import Case, client, run, world

DENIED = "403 AccessDenied"
BYPASS = {"BypassGovernanceRetention": True}


def after(**period: float) -> datetime:
    return datetime.now(timezone.utc).replace(microsecond=0) + timedelta(**period)


def locked(mode: str, **period: float) -> dict[str, Any]:
    return {"ObjectLockMode": mode, "ObjectLockRetainUntilDate": after(**period)}


def retention(mode: str, **period: float) -> dict[str, Any]:
    return {"Retention": {"Mode": mode, "RetainUntilDate": after(**period)}}


def by_default(mode: str, **period: int) -> dict[str, Any]:
    rule = {"DefaultRetention": {"Mode": mode, **period}}
    return {"ObjectLockConfiguration": {"ObjectLockEnabled": "Enabled", "Rule": rule}}


def outcome(call: Callable[..., object], *words: Any, **more: Any) -> str:
    """`ok`, or the status and the code of the error."""
    try:
        call(*words, **more)
    except ClientError as error:
        return f"{error.response['ResponseMetadata']['HTTPStatusCode']} {error.response['Error']['Code']}"
    return "ok"


class Bucket:
    def __init__(self, s3: Any, name: str) -> None:
        self.s3, self.name = s3, name

    def call(self, call: str, **more: Any) -> Any:
        return getattr(self.s3, call)(Bucket=self.name, **more)

    def outcome(self, call: str, **more: Any) -> str:
        return outcome(self.call, call, **more)

    def set_versioning(self, status: str) -> None:
        self.call("put_bucket_versioning", VersioningConfiguration={"Status": status})

    def set_rule(self, **rule: Any) -> None:
        rules = {"Rules": [{"Status": "Enabled", "Filter": {}} | rule]}
        self.call("put_bucket_lifecycle_configuration", LifecycleConfiguration=rules)

    def put(self, key: str, body: bytes = b"", **more: Any) -> dict[str, str]:
        """Returns the arguments that name the new version, as do `upload` and `delete`."""
        return self._version(key, self.call("put_object", Key=key, Body=body, **more))

    def begin(self, key: str, body: bytes, **more: Any) -> dict[str, Any]:
        """Uploads one part, and returns the arguments of the completion."""
        at = {"Key": key, "UploadId": self.call("create_multipart_upload", Key=key, **more)["UploadId"]}
        parts = [{"PartNumber": 1, "ETag": self.call("upload_part", **at, PartNumber=1, Body=body)["ETag"]}]
        return {**at, "MultipartUpload": {"Parts": parts}}

    def upload(self, key: str, body: bytes, **more: Any) -> dict[str, str]:
        reply = self.call("complete_multipart_upload", **self.begin(key, body, **more))
        return self._version(key, reply)

    def delete(self, key: str) -> dict[str, str]:
        return self._version(key, self.call("delete_object", Key=key))

    @staticmethod
    def _version(key: str, reply: Any) -> dict[str, str]:
        return {"Key": key, "VersionId": reply.get("VersionId", "null")}

    def get(self, **at: str) -> bytes:
        return bytes(self.call("get_object", **at)["Body"].read())

    def listed(self, kind: str = "Versions", **more: Any) -> list[Any]:
        pages = self.s3.get_paginator("list_object_versions").paginate(Bucket=self.name, **more)
        return [entry for page in pages for entry in page.get(kind, [])]

    def state(self, prefix: str = "") -> list[Any]:
        """All markers, and all versions with their bytes and locks."""
        versions = self.listed(Prefix=prefix)
        for entry in versions:
            reply = self.call("get_object", Key=entry["Key"], VersionId=entry["VersionId"])
            entry |= {name: value for name, value in reply.items() if name.startswith("ObjectLock")}
            entry["Body"] = hash(reply["Body"].read())
        return versions + self.listed("DeleteMarkers", Prefix=prefix)


class VersionsCase(Case):
    """Each test has a directory of buckets, in which versioning is allowed."""

    def setUp(self) -> None:
        self.url, self.top = world().url, f"/{uuid.uuid4().hex}"
        run("fs", "mkdir", self.top)
        run("versioning", "allow", self.top)
        self.key = self.access_key("--path", self.top)
        self.s3 = client(self.url, self.key)

    def create(self, name: str, **more: Any) -> Bucket:
        self.s3.create_bucket(Bucket=name, **more)
        return Bucket(self.s3, name)

    def versioned(self) -> Bucket:
        bucket = self.create("versioned")
        bucket.set_versioning("Enabled")
        return bucket
