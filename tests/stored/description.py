"""Describes all that a cluster stores, as its users see it, and compares two descriptions."""

import hashlib
import json
import os
import stat
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

from pykit.waiting import Failure

from .cluster import LIMITS, MIRRORS, OBJECTS, POLICIES, SNAPSHOTS, VERSION_SAFEGUARDS, Gateway, StoredCluster

Description = dict[str, Any]
Facts = Iterator[tuple[str, Any]]

TRANSIENT_FIELDS = ("pack_pending", "kept_bytes", "kept_records")
"""Background work may change these at any time."""
STORED_HEADERS = ("etag", "content-type", "last-modified", "x-amz-meta-", "x-amz-object-lock-")


def describe(cluster: StoredCluster, key: dict[str, str]) -> Description:
    mount = cluster.mount()
    names = sorted(os.listdir(mount.path))
    found = dict(_tree(mount.path, "/"))
    for home in mount.path.glob("*/home"):
        for path in (f"/{home.parent.name}/home", f"/{home.parent.name}/home-received"):
            found.update(_tree(mount.path, f"{path}/.snapshot/first"))
            found[f"snapshots of {path}"] = [_lasting(row) for row in cluster.rows(f"snapshot ls {path}")]
        found[f"trash of {home.parent.name}"] = cluster.rows(f"trash ls /{home.parent.name}/home")
    if cluster.level >= POLICIES:
        for file in mount.path.glob("*/*/file"):
            path = f"/{file.parent.relative_to(mount.path)}"
            found[f"policy of {path}"] = _lasting(json.loads(cluster.run("policy get --json", path)))
    mount.stop()
    if cluster.level >= SNAPSHOTS:
        found.update((f"quota of {row['path']}", row) for row in cluster.rows("quota ls"))
    if cluster.level >= MIRRORS:
        ends = json.loads(cluster.insist("mirror status --json"))["mirrors"]
        found["mirrors"] = sorted([end["path"], end["role"]] for end in ends)
    if cluster.level >= LIMITS:
        access_keys = json.loads(cluster.insist("keys s3 list --json"))
        found.update((f"access key {row['name']}", row) for row in access_keys)
    if cluster.level >= VERSION_SAFEGUARDS:
        buckets = (name for name in names if name.endswith("-versions"))
        found.update((f"trash of {name}", cluster.rows(f"trash ls /{name}")) for name in buckets)
    if cluster.level >= OBJECTS:
        with closing(Gateway(cluster, key)) as s3:
            for name in names:
                if name.endswith(("-objects", "-versions")):
                    found.update(_bucket(s3, name))
    return found


def _lasting(row: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in row.items() if name not in TRANSIENT_FIELDS}


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]


def _tree(root: Path, name: str) -> Facts:
    path = root / name.lstrip("/")
    status = path.lstat()
    fields = ["mode", "uid", "gid", "nlink", "rdev", "mtime_ns", "ctime_ns"]
    # A mount makes up the numbers of the inodes in a snapshot.
    if ".snapshot" not in path.parts:
        fields.append("ino")
    facts = {field: getattr(status, f"st_{field}") for field in fields}
    if stat.S_ISLNK(status.st_mode):
        facts["target"] = os.readlink(path)
    else:
        facts["xattrs"] = [[key, digest(os.getxattr(path, key))] for key in sorted(os.listxattr(path))]
    if stat.S_ISREG(status.st_mode):
        facts["size"] = status.st_size
        facts["bytes"] = digest(path.read_bytes())
    if stat.S_ISDIR(status.st_mode):
        facts["names"] = sorted(os.listdir(path))
    yield name, facts
    for child in facts.get("names", []):
        yield from _tree(root, os.path.join(name, child))


def _bucket(s3: Gateway, bucket: str) -> Facts:
    query = "versions=" if bucket.endswith("-versions") else "list-type=2"
    targets = []
    for entry in ElementTree.fromstring(s3.request("GET", f"{bucket}?{query}")).iterfind("*[{*}Key]"):
        target = f"{bucket}/{entry.findtext('{*}Key')}"
        if version := entry.findtext("{*}VersionId"):
            target += f"?versionId={version}"
        targets.append(target)
        if not entry.tag.endswith("DeleteMarker"):
            lines = s3.request("HEAD", target).lower().splitlines()
            headers = dict(line.split(": ", 1) for line in lines if line.startswith(STORED_HEADERS))
            yield f"object {target}", headers | {"bytes": digest(s3.request("GET", target).encode())}
    yield f"bucket {bucket}", targets


def _differences(where: str, expected: Any, found: Any) -> Iterator[str]:
    if isinstance(expected, dict) and isinstance(found, dict):
        for name, value in expected.items():
            yield from _differences(f"{where} {name}", value, found.get(name, "missing"))
    elif isinstance(expected, list) and isinstance(found, list) and len(expected) == len(found):
        for index, pair in enumerate(zip(expected, found, strict=True)):
            yield from _differences(f"{where} {index}", *pair)
    elif expected != found:
        yield f"{where} is {found!r}, not {expected!r}"


def compare(when: str, expected: Description, found: Description) -> None:
    """A later program may show more fields, but no list may differ, such as the names in a directory."""
    if differences := list(_differences(f"{when}:", expected, found)):
        raise Failure("\n".join(differences))
