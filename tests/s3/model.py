"""S3's rules for versions and locks. Each step makes a random call, and compares the answer with them."""

import random
import unittest
from dataclasses import dataclass
from typing import Any

from history import DENIED, Bucket, after

KEYS = sorted(["a", "a b+ü", "d-", "d/a", "d/e/f", "d0", "/".join(["k" * 204] * 5)])
same = unittest.TestCase().assertEqual


@dataclass
class Version:
    id: str
    body: bytes | None
    """None in a delete marker."""
    mode: str | None = None
    is_held: bool = False


class Model:
    """The bucket begins without versions. Unless it `takes_locks`, it is suspended at times."""

    def __init__(self, gateways: list[Any], name: str, seed: int, takes_locks: bool) -> None:
        self.buckets, self.random = [Bucket(s3, name) for s3 in gateways], random.Random(seed)
        self.takes_locks, self.status, self.date = takes_locks, "", after(days=9)
        self.stacks: dict[str, list[Version]] = {key: [] for key in KEYS}
        self.used: set[tuple[str, str]] = set()
        self.changes: list[tuple[str, str, str]] = []
        """What the audit log must show."""
        self.trace: list[str] = []
        self.bucket.call("create_bucket")
        for key in self.random.sample(KEYS, 4):
            self.put(key)
        self.status = "Enabled"
        self.bucket.set_versioning(self.status)
        if takes_locks:
            enabled = {"ObjectLockEnabled": "Enabled"}
            self.bucket.call("put_object_lock_configuration", ObjectLockConfiguration=enabled)

    @property
    def bucket(self) -> Bucket:
        """Each call goes to a random gateway."""
        return self.random.choice(self.buckets)

    def step(self) -> None:
        calls = [self.put, self.put, self.put_if, self.copy, self.delete, self.compare_listings]
        calls += [self.remove] * 4 + ([self.retain, self.hold] if self.takes_locks else [self.switch])
        call, key = self.random.choice(calls), self.random.choice(KEYS)
        self.trace.append(f"{call.__name__} {key[:9]!r} in {self.status} {[v.id for v in self.stacks[key]]}")
        try:
            call(key)
            self.read(key)
        except Exception as error:
            raise AssertionError("\n".join(["the last steps:", *self.trace[-20:]])) from error

    def current(self, key: str) -> bytes | None:
        return self.stacks[key][0].body if self.stacks[key] else None

    def pick(self, key: str) -> Version | None:
        return self.random.choice(self.stacks[key][:1] * 2 + self.stacks[key] or [None])

    def add(self, key: str, reply: Any, body: bytes | None) -> None:
        id = reply.get("VersionId", "null")
        same(id != "null", self.status == "Enabled")
        assert id == "null" or (key, id) not in self.used, f"{id} is reused"
        self.used.add((key, id))
        if self.status:
            self.changes.append(("marker_added" if body is None else "version_added", key, id))
        self.stacks[key] = [Version(id, body), *(old for old in self.stacks[key] if old.id != id)]

    def switch(self, _: str) -> None:
        self.status = self.random.choice(["Enabled", "Suspended"])
        self.bucket.set_versioning(self.status)
        same(self.bucket.call("get_bucket_versioning")["Status"], self.status)

    def put(self, key: str) -> None:
        body = self.random.randbytes(self.random.choice([0, 9, 9, 9000]))
        put = self.bucket.upload if self.random.random() < 0.25 else self.bucket.put
        self.add(key, put(key, body), body)

    def put_if(self, key: str) -> None:
        body, absent, other = self.random.randbytes(9), {"IfNoneMatch": "*"}, {"IfMatch": '"0"'}
        if self.current(key) is None:
            same(self.bucket.outcome("put_object", Key=key, **other), "404 NoSuchKey")
            right = absent
        else:
            wrong = self.random.choice([absent, other])
            same(self.bucket.outcome("put_object", Key=key, **wrong), "412 PreconditionFailed")
            right = {"IfMatch": self.bucket.call("head_object", Key=key)["ETag"]}
        self.add(key, self.bucket.put(key, body, **right), body)

    def copy(self, key: str) -> None:
        origin = self.random.choice([key, *KEYS])
        if version := self.pick(origin):
            source = {"Bucket": self.bucket.name, "Key": origin, "VersionId": version.id}
            arguments = {"Key": key, "CopySource": source, "MetadataDirective": "REPLACE"}
            if version.body is None:
                same(self.bucket.outcome("copy_object", **arguments), "400 InvalidRequest")
            else:
                self.add(key, self.bucket.call("copy_object", **arguments), version.body)

    def delete(self, key: str) -> None:
        reply = self.bucket.call("delete_object", Key=key)
        same(reply.get("DeleteMarker"), True)
        self.add(key, reply, None)

    def remove(self, key: str) -> None:
        if not (version := self.pick(key)):
            return
        at, bypasses = {"Key": key, "VersionId": version.id}, self.takes_locks and self.random.random() < 0.5
        arguments = at | ({"BypassGovernanceRetention": True} if bypasses else {})
        if version.is_held or version.mode == "COMPLIANCE" or (version.mode and not bypasses):
            same(self.bucket.outcome("delete_object", **arguments), DENIED)
            return
        reply = self.bucket.call("delete_object", **arguments)
        same((reply["VersionId"], reply.get("DeleteMarker", False)), (version.id, version.body is None))
        self.stacks[key].remove(version)
        self.changes.append(("version_deleted", key, version.id))
        same(self.bucket.outcome("get_object", **at), "404 NoSuchVersion")

    def retain(self, key: str) -> None:
        if (version := self.pick(key)) and version.body is not None:
            mode = self.random.choice(["GOVERNANCE", "GOVERNANCE", "COMPLIANCE"])
            asked = {
                "Key": key,
                "VersionId": version.id,
                "Retention": {"Mode": mode, "RetainUntilDate": self.date},
            }
            version.mode = version.mode or mode
            same(
                self.bucket.outcome("put_object_retention", **asked), "ok" if version.mode == mode else DENIED
            )

    def hold(self, key: str) -> None:
        if (version := self.pick(key)) and version.body is not None:
            version.is_held = not version.is_held
            hold = {"Status": "ON" if version.is_held else "OFF"}
            self.bucket.call("put_object_legal_hold", Key=key, VersionId=version.id, LegalHold=hold)

    def read(self, key: str) -> None:
        if self.current(key) is None:
            same(self.bucket.outcome("get_object", Key=key), "404 NoSuchKey")
        else:
            self.compare(self.stacks[key][0], Key=key)
        if version := self.pick(key):
            self.compare(version, Key=key, VersionId=version.id)

    def compare(self, version: Version, **at: str) -> None:
        if version.body is None:
            same(self.bucket.outcome("get_object", **at), "405 MethodNotAllowed")
            return
        reply = self.bucket.call("get_object", **at)
        lock = reply.get("ObjectLockMode"), reply.get("ObjectLockLegalHoldStatus") == "ON"
        same(Version(reply.get("VersionId", "null"), reply["Body"].read(), *lock), version)

    def compare_listings(self, near: str) -> None:
        prefix, delimiter = near[: self.random.randrange(3)], self.random.choice(["", "/"])
        scope = {"Prefix": prefix, "Delimiter": delimiter}
        keys = [key for key in KEYS if key.startswith(prefix) and self.stacks[key]]
        deep = [key for key in keys if delimiter and "/" in key[len(prefix) :]]
        rolled = {key: key[: key.index("/", len(prefix)) + 1] for key in deep}
        flat = [(key, version) for key in keys if key not in deep for version in self.stacks[key]]
        paged = scope | {"MaxKeys": self.random.randint(1 + len(flat) // 9, 2 + len(flat))}
        for kind, is_marker in [("Versions", False), ("DeleteMarkers", True)]:
            same(
                [(e["Key"], e["VersionId"], e["IsLatest"]) for e in self.bucket.listed(kind, **paged)],
                [(key, v.id, v is self.stacks[key][0]) for key, v in flat if (v.body is None) == is_marker],
            )
        same([e["Prefix"] for e in self.bucket.listed("CommonPrefixes", **paged)], sorted({*rolled.values()}))
        page = self.bucket.call("list_objects_v2", **scope)
        shown = [e["Key"] for e in page.get("Contents", [])]
        shown += [e["Prefix"] for e in page.get("CommonPrefixes", [])]
        same(sorted(shown), sorted({rolled.get(key, key) for key in keys if self.current(key) is not None}))

    def compare_all(self) -> None:
        for key, stack in self.stacks.items():
            self.compare_listings(key)
            for version in stack:
                self.compare(version, Key=key, VersionId=version.id)
