"""No request opens a file to more users or drops a setting, and ACLs tell who has access."""

import os
import struct
from typing import Any

from world import MIB, Case, client, needs_mount, run, world

EVERYBODY = "http://acs.amazonaws.com/groups/global/AuthenticatedUsers"


def complete(s3: Any, at: dict[str, str]) -> None:
    parts = [{"PartNumber": p["PartNumber"], "ETag": p["ETag"]} for p in s3.list_parts(**at)["Parts"]]
    s3.complete_multipart_upload(**at, MultipartUpload={"Parts": parts})


@needs_mount
class Rights(Case):
    """The bucket is Ann's. Bob is in her group, and Eve is not."""

    def setUp(self) -> None:
        super().setUp()
        self.top = world().mount / self.bucket
        os.chown(self.top, 4001, 4000)
        self.ann, self.bob, self.eve = (
            client(world().url, self.access_key("--uid", uid, "--gid", gid))
            for uid, gid in [("4001", "4000"), ("4002", "4000"), ("4003", "4003")]
        )

    def grants(self, key: str) -> dict[str, str]:
        grants = self.ann.get_object_acl(**self.at(key))["Grants"]
        return {one["Grantee"].get("ID") or one["Grantee"]["URI"]: one["Permission"] for one in grants}

    def test_acls_are_true_and_outlive_replacements_and_copies(self) -> None:
        self.ann.put_object(**self.at("a"), Body=b"a")
        self.assertEqual(self.grants("a"), {"4001": "FULL_CONTROL", EVERYBODY: "READ"})
        self.top.chmod(0o750)
        self.assertEqual(self.grants("a"), {"4001": "FULL_CONTROL", "group:4000": "READ"})
        self.ann.put_object_acl(**self.at("a"), ACL="private")
        self.ann.put_object(**self.at("a"), Body=bytes(5000))
        for key in ["a", "copy"]:
            self.ann.copy_object(**self.at(key), CopySource=self.at("a"), MetadataDirective="REPLACE")
        at = self.at("parts")
        at["UploadId"] = self.ann.create_multipart_upload(**at)["UploadId"]
        self.ann.upload_part_copy(**at, PartNumber=1, CopySource=self.at("a"))
        complete(self.ann, at)
        for key in ["a", "copy", "parts"]:
            self.assertEqual(self.grants(key), {"4001": "FULL_CONTROL"})
            with self.refused("AccessDenied"):
                self.bob.get_object(**self.at(key))
        self.ann.create_bucket(Bucket=self.bucket)
        with self.refused("BucketAlreadyExists"):
            self.bob.create_bucket(Bucket=self.bucket)

    def test_private_closes_new_objects_and_buckets_or_is_refused(self) -> None:
        ann = self.ann
        ann.put_object(**self.at("open"), Body=b"a")
        self.assertEqual(self.grants("open"), {"4001": "FULL_CONTROL", EVERYBODY: "READ"})
        ann.put_object(**self.at("dir/"), ACL="private")
        ann.put_object(**self.at("empty"), ACL="private")
        ann.copy_object(**self.at("copy"), CopySource=self.at("open"), ACL="private")
        ann.put_object(**self.at("open"), Body=bytes(5000), ACL="private")
        at = self.at("parts")
        at["UploadId"] = ann.create_multipart_upload(**at, ACL="private")["UploadId"]
        ann.upload_part(**at, PartNumber=1, Body=b"a")
        complete(self.ann, at)
        for key in ["empty", "copy", "open", "parts", "dir/"]:
            self.assertEqual(self.grants(key), {"4001": "FULL_CONTROL"})
            with self.refused("AccessDenied"):
                self.bob.get_object(**self.at(key))
        ann.put_object(**self.at("plain"))
        self.bob.head_object(**self.at("plain"))
        self.top.chmod(0o775)
        (self.top / "plain").chmod(0o666)
        with self.refused("AccessDenied"):
            self.bob.put_object(**self.at("plain"), ACL="private")
        with self.refused("BucketAlreadyOwnedByYou"):
            self.s3.create_bucket(Bucket=self.bucket, ACL="private")
        ann.put_object(**self.at("owners"), ACL="bucket-owner-full-control")
        self.assertEqual(self.grants("owners"), {"4001": "FULL_CONTROL"})
        with self.refused("NotImplemented"):
            self.bob.put_object(**self.at("new"), ACL="bucket-owner-full-control")
        self.s3.create_bucket(Bucket=f"{self.bucket}-2", ACL="private")
        with self.refused("AccessDenied"):
            self.bob.list_objects_v2(Bucket=f"{self.bucket}-2")

    def test_an_upload_is_open_to_those_who_may_write_its_key(self) -> None:
        self.top.chmod(0o775)
        owner_and_group = struct.pack("<I" + "HHi" * 3, 2, 1, 7, -1, 4, 7, -1, 0x20, 0, -1)
        os.setxattr(self.top, "system.posix_acl_default", owner_and_group)
        at = self.at("d/a")
        at["UploadId"] = self.ann.create_multipart_upload(**at)["UploadId"]
        self.bob.upload_part(**at, PartNumber=1, Body=b"x")
        self.assertEqual((self.top / ".s3-uploads" / at["UploadId"]).stat().st_mode & 0o777, 0o700)
        for s3, count in [(self.ann, 1), (self.bob, 1), (self.eve, 0)]:
            self.assertEqual(len(s3.list_multipart_uploads(Bucket=self.bucket).get("Uploads", [])), count)
        with self.refused("AccessDenied"):
            self.eve.abort_multipart_upload(**at)
        complete(self.bob, at)
        made = (self.top / "d/a").stat()
        self.assertEqual((self.get("d/a"), made.st_uid, made.st_mode & 0o777), (b"x", 4001, 0o660))

    def test_emptied_directories_are_no_keys_and_keep_their_settings(self) -> None:
        for name in ["tree/deep/f", "other/deep/f"]:
            (self.top / name).parent.mkdir(0o755, parents=True)
            (self.top / name).touch()
        self.put("db/f")
        run("quota", "set", f"/{self.bucket}/db", "--bytes", "1M")
        for key in self.keys():
            self.s3.delete_object(**self.at(key))
        self.assertEqual(self.keys() + self.keys(Delimiter="/") + self.keys(Prefix="db/"), [])
        self.assertTrue((self.top / "tree/deep").is_dir())
        with self.refused("QuotaExceeded"):
            self.put("db/f", bytes(2 * MIB))
        with self.refused("KeyConflict"):
            self.put("db")
        self.put("other")
        self.s3.delete_object(**self.at("other"))
        with self.refused("BucketNotEmpty"):
            self.s3.delete_bucket(Bucket=self.bucket)
        run("quota", "set", f"/{self.bucket}/db", "--bytes", "none")
        self.ann.create_multipart_upload(**self.at("a"))
        self.s3.delete_bucket(Bucket=self.bucket)

    def test_a_user_does_not_shed_a_quota_with_a_bucket(self) -> None:
        ann = client(world().url, self.access_key("--uid", "4001", "--path", f"/{self.bucket}"))
        ann.create_bucket(Bucket="inner")
        run("quota", "set", f"/{self.bucket}/inner", "--bytes", "1M")
        with self.refused("AccessDenied"):
            ann.delete_bucket(Bucket="inner")

    def test_keys_of_root_shed_no_quota_either(self) -> None:
        bound = client(world().url, self.access_key("--uid", "0", "--bucket", self.bucket))
        run("quota", "set", f"/{self.bucket}", "--inodes", "9")
        for s3 in [bound, self.s3]:
            with self.refused("AccessDenied"):
                s3.delete_bucket(Bucket=self.bucket)
        run("quota", "set", f"/{self.bucket}", "--inodes", "none")
        bound.delete_bucket(Bucket=self.bucket)
        bound.create_bucket(Bucket=self.bucket)
        run("trash", "set", f"/{self.bucket}", "--keep", "2d")
        with self.refused("AccessDenied"):
            bound.delete_bucket(Bucket=self.bucket)
        self.s3.delete_bucket(Bucket=self.bucket)

    def test_uploads_wait_under_the_rights_of_their_bucket(self) -> None:
        home, name = self.top / ".s3-uploads", "system.posix_acl_access"
        (self.top / "eve").mkdir()
        os.chown(self.top / "eve", 4003, 4003)
        entries = [(1, 7, -1), (2, 7, 4002), (4, 5, -1), (0x10, 7, -1), (0x20, 1, -1)]
        for_bob = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
        for mode, lists in [(0o755, []), (0o771, [for_bob])]:
            for one in lists:
                os.setxattr(self.top, name, one)
            at = self.at("eve/a")
            at["UploadId"] = self.eve.create_multipart_upload(**at)["UploadId"]
            made = home.stat()
            self.assertEqual((made.st_uid, made.st_gid, made.st_mode & 0o777), (4001, 4000, mode))
            self.assertEqual([os.getxattr(home, one) for one in os.listxattr(home)], lists)
            self.eve.upload_part(**at, PartNumber=1, Body=b"x")
            complete(self.eve, at)
            self.assertEqual(((self.top / "eve/a").stat().st_uid, home.exists()), (4003, False))
        for mode in [0o771, 0o751]:
            self.top.chmod(mode)
            self.ann.create_multipart_upload(**self.at("a"))
            self.assertEqual(home.stat().st_mode & 0o777, mode)

    def test_a_copy_needs_room_only_for_what_it_adds(self) -> None:
        body = os.urandom(MIB)
        self.ann.put_object(**self.at("a"), Body=body)
        run("quota", "set", f"/{self.bucket}", "--bytes", "1500K")
        change = {"CopySource": self.at("a"), "MetadataDirective": "REPLACE", "ContentType": "a/b"}
        self.ann.copy_object(**self.at("a"), **change)
        self.assertEqual((self.get("a"), (self.top / "a").stat().st_uid), (body, 4001))
        self.assertEqual(self.ann.head_object(**self.at("a"))["ContentType"], "a/b")
        with self.refused("QuotaExceeded"):
            self.ann.copy_object(**self.at("b"), **change)
        run("check")
