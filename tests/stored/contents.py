"""Writes a tree with the features of the cluster's level. Nothing in it expires within ninety years."""

import os
import stat
import struct
from contextlib import closing
from pathlib import Path

from pykit.waiting import until

from .cluster import (
    CODED_WRITES,
    LIMITS,
    MIRRORS,
    OBJECTS,
    POLICIES,
    SNAPSHOTS,
    TIERS,
    VERSION_SAFEGUARDS,
    VERSIONS,
    Gateway,
    StoredCluster,
)

ACL_ENTRIES = [(0x01, 7, -1), (0x02, 5, 1234), (0x04, 5, -1), (0x10, 5, -1), (0x20, 0, -1)]
ACL = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in ACL_ENTRIES)


def text(label: object, size: int) -> str:
    """Compresses well, although no two lines are equal."""
    return "".join(f"{label} {line}".ljust(999, ".") + "\n" for line in range(size // 1000 + 1))[:size]


def write(path: Path, size: int, offset: int = 0) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o644), "w") as file:
        file.seek(offset)
        file.write(text(f"{path.parent.name}/{path.name} {offset}", size))
        file.flush()
        os.fsync(file)


def write_tree(cluster: StoredCluster, name: str, key: dict[str, str]) -> None:
    """Makes the directory `name`, and buckets whose names begin with it."""
    mount = cluster.mount(*(["writeback"] if cluster.level >= POLICIES else []))
    top = mount.path / name
    top.mkdir()
    _files(top)
    if cluster.level >= POLICIES:
        _with_policy(cluster, top / "two-replicas", "--replicas=2 --block-size=64KiB")
        _with_policy(cluster, top / "coded", "--erasure=2+1 --cold-after=1s")
        until("the coding", lambda: "2+1" in cluster.run(f"locate /{name}/coded/file"))
    if cluster.level >= SNAPSHOTS:
        _history(cluster, top / "home")
    if cluster.level >= CODED_WRITES:
        _with_policy(cluster, top / "coded-on-write", "--erasure=2+1 --code-on-write")
    if cluster.level >= TIERS:
        _with_policy(cluster, top / "fast", "--tier=fast --replicas=2")
        cluster.run("policy set --pack-after=1s")
        until("a pack", lambda: "data-" in cluster.run(f"locate /{name}/small"))
        cluster.run("policy set --pack-after=off")
        write(top / "unpacked", 300)
    if cluster.level >= VERSIONS:
        os.setxattr(top / "small", "user.long", text("attribute", 20_000).encode())
    if cluster.level >= MIRRORS:
        _mirror(cluster, top / "source")
    if cluster.level >= LIMITS:
        cluster.access_key(f"{name}-limited", "--keep-locks")
        cluster.run(f"keys s3 limit {name}-limited --bytes=20M --requests=500")
    if cluster.level >= OBJECTS:
        with closing(Gateway(cluster, key)) as s3:
            _objects(s3, f"{name}-objects")
            if cluster.level >= VERSIONS:
                cluster.run("versioning allow /")
                _versions(s3, f"{name}-versions")
            if cluster.level >= VERSION_SAFEGUARDS:
                _trashed_version(cluster, s3, f"{name}-versions")
    # From level 7 on, the log has the bytes of this write.
    write(top / "blocks", 4096, offset=8192)
    mount.stop()


def _files(top: Path) -> None:
    for name, size in {
        "empty": 0,
        "small": 3000,
        "blocks": 200_000,
        "cut": 50_000,
        "removed": 20_000,
    }.items():
        write(top / name, size)
    write(top / "blocks", 30_000, offset=70_001)
    write(top / "sparse", 10_000, offset=5 << 20)
    os.truncate(top / "cut", 12_345)
    (top / "removed").unlink()
    (top / "many").mkdir()
    for number in range(12):
        (top / f"many/{number}").write_text(text(number, 700 * number))
    (top / "many/7").rename(top / "moved, with ünicode")
    os.link(top / "blocks", top / "many/link")
    (top / "symlink").symlink_to("many/link")
    os.mkfifo(top / "fifo")
    os.mknod(top / "device", stat.S_IFCHR | 0o600, os.makedev(1, 3))
    os.chown(top / "cut", 1234, 5678)
    (top / "cut").chmod(0o4750)
    os.utime(top / "cut", ns=(10**18, 10**18 + 123))
    os.setxattr(top / "small", "user.colour", b"blue\0\xff")
    for kind in ("access", "default"):
        os.setxattr(top / "many", f"system.posix_acl_{kind}", ACL)


def _in_cluster(directory: Path) -> str:
    return f"/{directory.parent.name}/{directory.name}"


def _with_policy(cluster: StoredCluster, directory: Path, flags: str) -> None:
    directory.mkdir()
    cluster.run(f"policy set {_in_cluster(directory)} {flags}")
    write(directory / "file", 300_000)


def _history(cluster: StoredCluster, home: Path) -> None:
    """Makes a quota, a snapshot, a clone, a received copy, and an item in the trash."""
    home.mkdir()
    path = _in_cluster(home)
    cluster.run(f"quota set {path} --bytes=1G --inodes=1000")
    cluster.run(f"trash set {path} --keep=36500d")
    for name in ("changed", "trashed"):
        write(home / name, 20_000)
    cluster.run(f"snapshot create {path} first")
    write(home / "changed", 9000, offset=15_000)
    (home / "trashed").unlink()
    cluster.run(f"fs clone {path}@first {path}-clone")
    stream = cluster.state / f"{home.parent.name}.stream"
    cluster.run(f"send {path}@first --to", stream)
    cluster.run(f"receive {path}-received", stream)


def _mirror(cluster: StoredCluster, source: Path) -> None:
    source.mkdir()
    # From level 8 on, the data of a block of this size begins in the second page of its file.
    write(source / "file", 300_000)
    for command in ("setup", "run --once"):
        run_mirror(cluster, command, _in_cluster(source))


def run_mirror(cluster: StoredCluster, command: str, source: str) -> None:
    target = f"pohmelfs://{cluster.addresses[0]}{source}-mirrored"
    cluster.run(f"mirror {command} {source} --to {target} --to-key", cluster.key("admin"))


def _objects(s3: Gateway, bucket: str) -> None:
    s3.request("PUT", bucket)
    s3.request("PUT", f"{bucket}/small", "small", "x-amz-meta-colour: green")
    s3.request("PUT", f"{bucket}/below/large", text(bucket, 30_000))


def _versions(s3: Gateway, bucket: str) -> None:
    s3.request("PUT", bucket, "", "x-amz-bucket-object-lock-enabled: true")
    lock = ("x-amz-object-lock-mode: GOVERNANCE", "x-amz-object-lock-retain-until-date: 2120-01-01T00:00:00Z")
    s3.request("PUT", f"{bucket}/locked", text("older", 10_000), *lock)
    s3.request("PUT", f"{bucket}/locked", text("newer", 10_000), "x-amz-object-lock-legal-hold: ON")
    s3.request("PUT", f"{bucket}/deleted", "behind a marker")
    s3.request("DELETE", f"{bucket}/deleted")


def _trashed_version(cluster: StoredCluster, s3: Gateway, bucket: str) -> None:
    cluster.run(f"trash set /{bucket} --keep=36500d")
    s3.request("PUT", f"{bucket}/trashed", text("trashed", 10_000))
    version = s3.request("HEAD", f"{bucket}/trashed").partition("x-amz-version-id:")[2].split()[0]
    s3.request("DELETE", f"{bucket}/trashed?versionId={version}")
