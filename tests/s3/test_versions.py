"""Buckets with versions, beside mounts, quotas, lifecycle rules and rclone."""

import errno
import json
import os
import shutil
import statistics
import subprocess
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from history import Bucket, VersionsCase, after
from world import MIB, PROGRAM, VERSION_COUNT, client, gateway, needs_mount, run, world

from pykit.waiting import until


def files_in(top: Path) -> dict[str, bytes]:
    return {str(path.relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file()}


class Versions(VersionsCase):
    @needs_mount
    def test_a_mount_reads_current_versions_and_writes_once_versioning_has_ended(self) -> None:
        bucket, top = self.create("mounted"), world().mount / self.top[1:] / "mounted"
        (top / "a").write_bytes(b"not synced")
        bucket.set_versioning("Enabled")
        second = bucket.put("a", b"second")
        self.assertEqual(files_in(top), {"a": b"second"})
        with self.assertRaises(OSError) as caught:
            (top / "a").open("ab")
        self.assertEqual(caught.exception.errno, errno.EROFS)
        marker = bucket.delete("a")
        self.assertEqual(files_in(top), {})
        with self.assertRaises(subprocess.CalledProcessError):
            run("versioning", "end", f"{self.top}/mounted")
        for version, uncovered in [(marker, b"second"), (second, b"not synced")]:
            bucket.call("delete_object", **version)
            self.assertEqual(files_in(top), {"a": uncovered})
        run("versioning", "end", f"{self.top}/mounted")
        (top / "a").write_bytes(b"ordinary")
        self.assertEqual(bucket.get(Key="a"), b"ordinary")

    def test_suspending_an_ordinary_bucket_changes_only_its_status(self) -> None:
        bucket = self.create("ordinary")
        bucket.set_versioning("Suspended")
        self.assertEqual(bucket.call("get_bucket_versioning")["Status"], "Suspended")
        run("fs", "mkdir", f"{self.top}/ordinary/d")
        bucket.set_versioning("Enabled")
        run("versioning", "end", f"{self.top}/ordinary")
        self.assertNotIn("Status", bucket.call("get_bucket_versioning"))

    def test_no_request_takes_an_object_past_the_trash(self) -> None:
        bucket = self.versioned()
        run("trash", "set", self.top, "--keep=1d")
        bucket.call("delete_object", **bucket.put("current/d/a", b"current"))
        for name in ["a", "b"]:
            buried = bucket.put(f"noncurrent/d/{name}", b"noncurrent")
            bucket.delete(buried["Key"])
            bucket.call("delete_object", **buried)
        bucket.set_versioning("Suspended")
        for fate, call in [("replaced", "put_object"), ("deleted", "delete_object")]:
            bucket.put(f"{fate}/d/a", fate.encode())
            bucket.call(call, Key=f"{fate}/d/a")
        for fate in ["current", "replaced", "deleted"]:
            run("trash", "restore", f"{self.top}/versioned/{fate}/d/a", "--to", f"{self.top}/{fate}")
            self.assertEqual(run("fs", "cat", f"{self.top}/{fate}"), fate)
        run("trash", "restore", f"{self.top}/versioned/noncurrent", "--to", f"{self.top}/tree")
        self.assertEqual(run("fs", "cat", f"{self.top}/tree/d/a", f"{self.top}/tree/d/b"), "noncurrent" * 2)

    def test_a_write_through_an_outer_bucket_is_told_what_to_do(self) -> None:
        self.versioned()
        outer = client(self.url, self.access_key("--path", "/"))
        with self.assertRaisesRegex(outer.exceptions.ClientError, "AccessDenied.*whose --path"):
            outer.put_object(Bucket=self.top[1:], Key="versioned/a", Body=b"a")

    def test_a_hard_link_from_outside_is_named_and_nothing_is_frozen(self) -> None:
        bucket = self.create("linked")
        bucket.put("inside")
        run("fs", "ln", f"{self.top}/linked/inside", f"{self.top}/outside")
        with self.assertRaisesRegex(Exception, "InvalidBucketState.*inside"):
            bucket.set_versioning("Enabled")
        self.assertNotIn("Status", bucket.call("get_bucket_versioning"))
        run("fs", "mkdir", f"{self.top}/linked/d")
        run("fs", "rm", f"{self.top}/outside")
        bucket.set_versioning("Enabled")

    def test_simultaneous_completions_of_an_upload_add_one_version(self) -> None:
        bucket = self.versioned()
        at = {"Key": "a", "UploadId": bucket.call("create_multipart_upload", Key="a")["UploadId"]}
        parts = [{"PartNumber": 1, "ETag": bucket.call("upload_part", **at, PartNumber=1, Body=b"x")["ETag"]}]
        at["MultipartUpload"] = {"Parts": parts}
        with ThreadPoolExecutor(8) as pool:
            replies = list(pool.map(lambda _: bucket.call("complete_multipart_upload", **at), range(8)))
        (only,) = bucket.listed()
        self.assertEqual({reply["VersionId"] for reply in replies}, {only["VersionId"]})

    def test_old_versions_count_against_the_quota(self) -> None:
        bucket, body = self.versioned(), os.urandom(MIB)
        run("quota", "set", f"{self.top}/versioned", "--bytes=2.5M")
        first, second = bucket.put("a", body), bucket.put("a", body)
        bucket.delete("a")
        self.assertEqual(bucket.outcome("put_object", Key="a", Body=body), "403 QuotaExceeded")
        bucket.call("delete_object", **first)
        until("free quota", lambda: bucket.outcome("put_object", Key="a", Body=body) == "ok")
        self.assertEqual(bucket.get(**second), body)

    def test_du_and_locate_find_the_versions_of_a_deleted_key(self) -> None:
        bucket, top = self.versioned(), f"{self.top}/versioned"
        version, marker = bucket.put("d/a", os.urandom(MIB)), bucket.delete("d/a")
        for flag in ["-s", "--walk", "--stored"]:
            usage = json.loads(run("fs", "du", "--json", flag, self.top))
            self.assertEqual((usage["used"], usage["files"]), (MIB, 2))
            self.assertEqual(usage["history"], {"versions": 1, "size": MIB, "markers": 1})
        self.assertGreaterEqual(usage["stored"], MIB)
        locate = ["locate", "--json", f"{top}/d/a", "--version-id"]
        self.assertEqual(json.loads(run(*locate, version["VersionId"]))["size"], MIB)
        for wrong in [marker["VersionId"], "null", "1"]:
            with self.assertRaises(subprocess.CalledProcessError):
                run(*locate, wrong)

    def test_rules_expire_tagged_old_versions_and_lone_markers(self) -> None:
        process, url = gateway("--lifecycle-day=1s")
        self.addCleanup(process.terminate)
        bucket = Bucket(client(url, self.key), self.versioned().name)
        bucket.put("kept")
        bucket.delete("kept")
        bucket.put("kept-current", Tagging="a=b")
        kept = bucket.state()
        bucket.put("lost", Tagging="a=b")
        bucket.delete("lost")
        tagged = {"Tag": {"Key": "a", "Value": "b"}}
        bucket.set_rule(Filter=tagged, NoncurrentVersionExpiration={"NoncurrentDays": 1})
        until("the old version", lambda: not bucket.listed(Prefix="lost"))
        bucket.set_rule(Expiration={"ExpiredObjectDeleteMarker": True})
        until("the lone marker", lambda: not bucket.state("lost"))
        self.assertEqual(bucket.state(), kept)

    def test_a_restored_backup_has_the_history_and_a_clone_says_that_it_lacks_it(self) -> None:
        bucket, snapshot = self.versioned(), f"{self.top}@copied"
        for body in [b"old", b"new"]:
            bucket.put("a", body)
        run("snapshot", "create", self.top, "copied")
        words = [PROGRAM, "fs", "clone", snapshot, f"{self.top}-clone"]
        self.assertIn("current version", subprocess.check_output(words, stderr=subprocess.STDOUT, text=True))
        self.assertEqual(run("fs", "cat", f"{self.top}-clone/versioned/a"), "new")
        run("fs", "rm", "-r", f"{self.top}-clone")

        disk = world().dir / f"{self.top[1:]}-disk"
        for body in [b"newer", b"newest"]:
            bucket.put("a", body)
            run("backup", f"{self.top}/versioned", "--to", str(disk))
        run("backup", f"{self.top}/versioned", "--to", str(disk), "--compare")
        run("receive", f"{self.top}/restored", *map(str, sorted(disk.glob("*.stream"))))
        self.assertEqual(Bucket(self.s3, "restored").state(), bucket.state())

    def test_racing_writers_of_one_key_lose_no_version(self) -> None:
        bucket = self.versioned()
        bucket.put("one")
        with ThreadPoolExecutor(8) as pool:
            made = list(pool.map(lambda number: bucket.put("many", b"%d" % number), range(VERSION_COUNT)))
            ids = [entry["VersionId"] for entry in bucket.listed(Prefix="many")]
            self.assertCountEqual(ids, {version["VersionId"] for version in made})
            self.assertEqual(len(ids), VERSION_COUNT)
            for number in range(0, VERSION_COUNT, 1 + VERSION_COUNT // 20):
                self.assertEqual(bucket.get(**made[number]), b"%d" % number)
            self.print_costs(bucket, f"{VERSION_COUNT} versions")
            # The newest go first, so that most deletions bring a version back.
            list(pool.map(lambda id: bucket.call("delete_object", Key="many", VersionId=id), ids[:-1]))
        self.assertEqual(bucket.call("head_object", Key="many")["VersionId"], ids[-1])
        self.print_costs(bucket, "all but one of them deleted")

    def print_costs(self, bucket: Bucket, when: str) -> None:
        if VERSION_COUNT < 1000:
            return
        for name, call in {
            "GET": lambda key: bucket.get(Key=key),
            "PUT and DELETE": lambda key: bucket.call("delete_object", **bucket.put(key)),
            "list objects": lambda key: bucket.call("list_objects_v2", Prefix=key),
            "list a version": lambda key: bucket.call("list_object_versions", Prefix=key, MaxKeys=1),
        }.items():
            seconds: dict[str, list[float]] = {"one": [], "many": []}
            for key in list(seconds) * 100:
                began = time.monotonic()
                call(key)
                seconds[key].append(time.monotonic() - began)
            one, many = (statistics.median(times) * 1000 for times in seconds.values())
            print(f"{name}: {one:.2f} ms with one version, {many:.2f} ms with {when}")

    @unittest.skipUnless(shutil.which("rclone"), "needs rclone")
    def test_rclone_restores_a_time_before_all_was_overwritten_and_deleted(self) -> None:
        bucket, restored = self.versioned(), world().dir / self.top[1:]
        files = {"empty": b"", "a b+ü": b"small", "d/e/large": os.urandom(MIB), "d/f": b"f"}
        bucket.put("deleted earlier")
        bucket.delete("deleted earlier")
        for key, body in files.items():
            bucket.put(key, b"too old")
            bucket.delete(key)
            bucket.put(key, body)
        moment = after(seconds=1)
        until("a later second", lambda: after() > moment)
        for key in [*files, "too new"]:
            bucket.put(key, b"overwritten")
        self.rclone("delete", ":s3:versioned")
        self.assertEqual(bucket.call("list_objects_v2")["KeyCount"], 0)
        self.rclone("copy", f"--s3-version-at={moment.isoformat()}", ":s3:versioned", str(restored))
        self.assertEqual(files_in(restored), files)

    def rclone(self, *words: str) -> None:
        flags = [f"--config={os.devnull}", "--retries=1", "--s3-provider=Other", f"--s3-endpoint={self.url}"]
        flags += [f"--s3-access-key-id={self.key['id']}", f"--s3-secret-access-key={self.key['secret']}"]
        subprocess.run(["rclone", *flags, *words], check=True, timeout=120)
