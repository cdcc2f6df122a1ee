"""Objects are files, and all gateways and mounts agree on them."""

import base64
import hashlib
import os
import subprocess
import threading
import urllib.request
import zlib
from concurrent.futures import ThreadPoolExecutor

from botocore.exceptions import BotoCoreError, ClientError
from world import MIB, PROGRAM, ROUNDS, Case, client, gateway, needs_mount, run, world

from pykit.waiting import until


class Objects(Case):
    def test_objects_keep_their_bytes_headers_and_tags(self) -> None:
        key = "d/<a&b> +%ü"
        for size, checksum in [(0, "CRC32"), (4096, "SHA1"), (4097, "SHA256"), (4 * MIB + 9, "CRC32")]:
            body = os.urandom(size)
            extras = {"Metadata": {"a": "b  c"}, "ContentType": "a/b", "Tagging": "t=1+2"}
            self.tls.put_object(**self.at(key), Body=body, ChecksumAlgorithm=checksum, **extras)
            self.s3.copy_object(**self.at("copy"), CopySource=self.at(key))
            got = self.s3.get_object(**self.at("copy"))
            self.assertEqual(got["Body"].read(), body)
            self.assertEqual(got["ETag"], f'"{hashlib.md5(body).hexdigest()}"')
            self.assertEqual((got["Metadata"], got["ContentType"]), ({"a": "b  c"}, "a/b"))
            self.assertTrue(f"Checksum{checksum}" in got and "ContentEncoding" not in got)
        self.assertEqual(self.get(key, Range="bytes=-20"), body[-20:])
        tags = self.s3.get_object_tagging(**self.at("copy"))["TagSet"]
        self.assertEqual(tags, [{"Key": "t", "Value": "1 2"}])
        self.assertEqual(self.keys(), ["copy", key])

    def test_listings_are_in_byte_order_and_implied_directories_go(self) -> None:
        keys = ["a-b", "a.b", "a/x/y", "a/z", "a0", "m/", "m/n"]
        for key in reversed(keys):
            self.put(key)
        self.assertEqual(self.keys(MaxKeys=2), keys)
        self.assertEqual(self.keys(MaxKeys=1, Delimiter="/"), ["a-b", "a.b", "a/", "a0", "m/"])
        self.assertEqual(self.keys(Prefix="a/", StartAfter="a/x/y"), ["a/z"])
        for key in ["a", "a0/b", "a0/"]:
            with self.refused("KeyConflict"):
                self.put(key)
        self.s3.delete_objects(Bucket=self.bucket, Delete={"Objects": [{"Key": key} for key in keys]})
        self.s3.delete_bucket(Bucket=self.bucket)

    def test_any_gateway_continues_an_upload(self) -> None:
        first, kind = os.urandom(5 * MIB + 1), {"ChecksumAlgorithm": "CRC32", "ChecksumType": "FULL_OBJECT"}
        self.put("source", b"0123456789")
        at = self.at("d/big")
        at["UploadId"] = self.s3.create_multipart_upload(**at, **kind)["UploadId"]
        self.tls.upload_part(**at, PartNumber=1, Body=first)
        self.s3.upload_part_copy(
            **at, PartNumber=7, CopySource=self.at("source"), CopySourceRange="bytes=2-4"
        )
        self.assertEqual(self.keys(Delimiter="/"), ["source"])
        parts = [
            {"PartNumber": p["PartNumber"], "ETag": p["ETag"]} for p in self.s3.list_parts(**at)["Parts"]
        ]
        with self.refused("InvalidPart"):
            self.s3.complete_multipart_upload(**at, MultipartUpload={"Parts": [parts[0] | {"ETag": "x"}]})
        for s3 in [self.tls, self.s3]:
            done = s3.complete_multipart_upload(**at, MultipartUpload={"Parts": parts}, IfNoneMatch="*")
            crc = int.from_bytes(base64.b64decode(done["ChecksumCRC32"]), "big")
            self.assertEqual(crc, zlib.crc32(first + b"234"))
        self.assertEqual((self.get("d/big"), self.get("d/big", PartNumber=2)), (first + b"234", b"234"))
        self.assertNotIn(".s3-uploads", run("fs", "ls", "-a", f"/{self.bucket}"))

    def test_completions_succeed_while_a_neighbour_makes_their_directory_come_and_go(self) -> None:
        stop = threading.Event()

        def churn() -> None:
            while not stop.is_set():
                self.tls.put_object(**self.at("d/e/other"))
                self.tls.delete_object(**self.at("d/e/other"))

        with ThreadPoolExecutor() as pool:
            churning = pool.submit(churn)
            try:
                for _ in range(4 * ROUNDS):
                    at = self.at("d/e/big")
                    at["UploadId"] = self.s3.create_multipart_upload(**at)["UploadId"]
                    part = {
                        "PartNumber": 1,
                        "ETag": self.s3.upload_part(**at, PartNumber=1, Body=b"x")["ETag"],
                    }
                    self.s3.complete_multipart_upload(**at, MultipartUpload={"Parts": [part]})
                    self.s3.delete_object(**self.at("d/e/big"))
            finally:
                stop.set()
            churning.result()
        self.assertEqual(self.keys(), [])

    def test_clones_streams_and_rollbacks_keep_etags_headers_and_tags(self) -> None:
        def facts(bucket: str) -> list[object]:
            found: list[object] = []
            for entry in self.s3.list_objects_v2(Bucket=bucket)["Contents"]:
                at = {"Bucket": bucket, "Key": entry["Key"]}
                found += [entry["Key"], entry["ETag"], self.s3.head_object(**at)["Metadata"]]
                found.append(self.s3.get_object_tagging(**at)["TagSet"])
            return found

        def back_up(name: str, *flags: str) -> None:
            stream = str(world().dir / f"{name}.stream")
            run("snapshot", "create", top, name)
            run("send", f"{top}@{name}", "--to", stream, *flags)
            run("receive", f"{top}-far", stream)
            self.assertEqual(facts(f"{self.bucket}-far"), facts(self.bucket))

        top = f"/{self.bucket}"
        for key, size in [("d/replaced", 5000), ("untagged", 5), ("folder/", 0)]:
            self.put(key, os.urandom(size), Metadata={"a": "b"}, Tagging="t=1")
        first = facts(self.bucket)
        back_up("one")
        self.put("d/replaced", b"new")
        self.s3.delete_object_tagging(**self.at("untagged"))
        back_up("two", "--since", "one")
        run("fs", "clone", f"{top}@one", f"{top}-clone")
        run("snapshot", "rollback", f"{top}@one")
        self.assertEqual([facts(self.bucket), facts(f"{self.bucket}-clone")], [first, first])

    def test_an_abandoned_upload_expires(self) -> None:
        upload = self.s3.create_multipart_upload(**self.at("a"))["UploadId"]
        self.s3.upload_part(**self.at("a"), UploadId=upload, PartNumber=1, Body=b"x")
        self.assertEqual(self.s3.list_multipart_uploads(Bucket=self.bucket)["Uploads"][0]["UploadId"], upload)
        sweeper, _ = gateway("--upload-expiry=1s")
        until("the expiry", lambda: "Uploads" not in self.s3.list_multipart_uploads(Bucket=self.bucket))
        sweeper.terminate()
        self.assertEqual(sweeper.wait(), 0)

    def test_quotas_and_the_trash_hold(self) -> None:
        top = f"/{self.bucket}"
        run("quota", "set", top, "--bytes", "1M")
        run("trash", "set", top, "--keep", "1h")
        etag, at = self.put("d/e/a", b"old"), self.at("big")
        at["UploadId"] = self.s3.create_multipart_upload(**at)["UploadId"]
        self.s3.upload_part(**at, PartNumber=1, Body=bytes(MIB // 2))
        for key in ["d/e/a", "new/a"]:
            with self.refused("QuotaExceeded"):
                self.put(key, bytes(MIB // 2 + 1))
        self.assertEqual((self.keys(), self.get("d/e/a")), (["d/e/a"], b"old"))
        self.s3.abort_multipart_upload(**at)
        self.assertNotIn("s3-uploads", run("trash", "ls", top))
        run("snapshot", "create", top, "before")
        self.s3.delete_object(**self.at("d/e/a"))
        self.assertEqual(self.keys(), [])
        run("trash", "restore", f"{top}/d")
        self.assertEqual(self.get("d/e/a", IfMatch=etag), b"old")
        run("check")

    def test_an_upload_needs_its_room_in_a_quota_only_once(self) -> None:
        self.put("d/")
        run("quota", "set", f"/{self.bucket}", "--bytes", "7M")
        run("quota", "set", f"/{self.bucket}/d", "--bytes", "1M")
        at, bodies = self.at("d/big"), [os.urandom(5 * MIB), os.urandom(MIB)]
        at["UploadId"] = self.s3.create_multipart_upload(**at)["UploadId"]
        parts = [
            {"PartNumber": number, "ETag": self.s3.upload_part(**at, PartNumber=number, Body=body)["ETag"]}
            for number, body in enumerate(bodies, 1)
        ]
        with self.refused("QuotaExceeded"):
            self.s3.complete_multipart_upload(**at, MultipartUpload={"Parts": parts})
        run("quota", "set", f"/{self.bucket}/d", "--bytes", "6M")
        for s3 in [self.s3, self.tls]:
            s3.complete_multipart_upload(**at, MultipartUpload={"Parts": parts})
        self.put("rest", bytes(MIB))
        self.assertTrue(self.get("d/big") == b"".join(bodies))
        run("check")

    def test_metrics_count_requests_and_bytes(self) -> None:
        _, url = gateway()
        s3 = client(url)
        s3.put_object(**self.at("a"), Body=bytes(3000))
        self.assertEqual(s3.get_object(**self.at("a"), Range="bytes=-70")["Body"].read(), bytes(70))
        with self.refused("404"):
            s3.head_object(**self.at("b"))
        with urllib.request.urlopen(f"{url}/metrics") as answer:
            lines = answer.read().decode().splitlines()
        for line in [
            'requests_total{method="HEAD",status="404"} 1',
            'request_seconds_count{method="PUT"} 1',
            "received_bytes_total 3000",
            "sent_bytes_total 70",
        ]:
            self.assertIn(f"pohmelfs_s3_{line}", lines)

    def test_a_limited_access_key_gets_its_objects_whole(self) -> None:
        key = self.access_key()
        run("keys", "s3", "limit", key["name"], "--bytes", "4M", "--requests", "20")
        _, url = gateway()
        s3 = client(url, key)
        for body in [b"", os.urandom(2 * MIB + 9)]:
            s3.put_object(**self.at("a"), Body=body)
            self.assertTrue(s3.get_object(**self.at("a"))["Body"].read() == body)

    def test_only_an_admin_learns_secrets_that_outlive_a_revocation(self) -> None:
        run("keys", "client", "laptop")
        run("keys", "client", "boss", "--admin")
        key = os.path.join(os.path.dirname(os.environ["POHMELFS_KEY"]), "laptop.key")
        ran = subprocess.run([PROGRAM, "--key", key, "keys", "s3", "list"], capture_output=True, check=False)
        self.assertIn(b"use an admin's key", ran.stderr)
        self.assertNotIn("S3", run("keys", "revoke", "laptop"))
        self.assertIn("S3", run("keys", "revoke", "boss"))

    def test_an_access_key_stays_in_its_bounds_until_it_is_revoked(self) -> None:
        self.put("inner/a", b"a")
        self.put("other/a", b"b")
        key = self.access_key("--path", f"/{self.bucket}", "--bucket", "inner")
        bound, reader = client(world().url, key), client(world().url, self.access_key("--read-only"))
        user = client(world().url, self.access_key("--uid", "4321"))
        self.assertEqual([bucket["Name"] for bucket in bound.list_buckets()["Buckets"]], ["inner"])
        with self.refused("AccessDenied"):
            bound.copy_object(Bucket="inner", Key="b", CopySource="other/a")
        for s3 in [reader, user]:
            self.assertEqual(s3.get_object(**self.at("inner/a"))["Body"].read(), b"a")
            for call in [
                s3.put_object,
                s3.delete_object,
                s3.create_multipart_upload,
                s3.delete_object_tagging,
            ]:
                with self.refused("AccessDenied"):
                    call(**self.at("inner/a"))
        (world().dir / "private").touch(0o600)
        run("fs", "put", str(world().dir / "private"), f"/{self.bucket}/")
        with self.refused("AccessDenied"):
            user.get_object(**self.at("private"))
        self.assertNotIn(key["secret"], run("keys", "s3", "list", "--json"))
        run("keys", "s3", "revoke", key["name"])
        with self.refused("InvalidAccessKeyId"):
            until("the revocation", lambda: not bound.list_buckets())

    @needs_mount
    def test_a_mount_sees_objects_and_its_unsent_writes_count(self) -> None:
        top, etag = world().mount / self.bucket, self.put("a", b"old", Metadata={"m": "1"})
        self.assertEqual(((top / "a").read_bytes(), os.listxattr(top / "a")), (b"old", []))
        (top / "a").chmod(0o640)
        self.assertEqual(self.get("a", IfMatch=etag), b"old")
        with open(top / "a", "r+b", buffering=0) as file:
            file.write(b"n")
            with self.refused("PreconditionFailed"):
                self.put("a", b"lost", IfMatch=etag)
            file.write(b"ew")
            head = self.s3.head_object(**self.at("a"))
            self.assertEqual((self.get("a"), head["ETag"][-3:], head["Metadata"]), (b"new", '-1"', {}))
            self.put("a", b"newer", IfMatch=head["ETag"])
        self.assertEqual((top / "a").read_bytes(), b"newer")
        (top / "d/empty").mkdir(parents=True)
        (top / "link").symlink_to("d")
        names = sorted(f"d/{number}" for number in range(300))
        for name in [*names, os.fsdecode(b"\xff")]:
            (top / name).touch()
        self.assertEqual(self.keys(MaxKeys=100), ["a", *names, "d/empty/"])
        with self.refused("NoSuchKey"):
            self.get("link/1")
        for key in ["link", "link/new"]:
            with self.refused("KeyConflict"):
                self.put(key)

    @needs_mount
    def test_a_read_of_many_extents_gives_one_state_or_breaks(self) -> None:
        old = (b"o" * 10 + bytes(MIB - 10)) * 24
        with open(world().mount / self.bucket / "a", "wb", buffering=0) as file:
            file.truncate(len(old))
            for offset in range(0, len(old), MIB):
                os.pwrite(file.fileno(), b"o" * 10, offset)
            self.assertEqual(self.get("a", Range=f"bytes=5-{MIB + 4}"), old[5 : MIB + 5])
            body = self.s3.get_object(**self.at("a"))["Body"]
            os.pwrite(file.fileno(), b"n", 23 * MIB)
            os.fsync(file.fileno())
        try:
            self.assertTrue(body.read() == old)
        except (BotoCoreError, ClientError):
            self.assertEqual(self.get("a")[23 * MIB], ord("n"))

    @needs_mount
    def test_a_file_is_read_while_a_mount_appends_to_it(self) -> None:
        start, stop = (b"o" + bytes(8191)) * 1100, threading.Event()
        with open(world().mount / self.bucket / "log", "wb", 0) as file, ThreadPoolExecutor() as pool:
            # More extents than one page of a plan has.
            for offset in range(0, len(start), 8192):
                os.pwrite(file.fileno(), b"o", offset)
            file.seek(len(start))
            file.write(b"line\n")

            def append() -> None:
                while not stop.wait(0.0005):
                    file.write(b"line\n")

            appending = pool.submit(append)
            try:
                for _ in range(2):
                    got = self.get("log")
                    self.assertTrue(got == start + b"line\n" * ((len(got) - len(start)) // 5))
                    self.assertEqual(self.get("log", Range="bytes=-4"), b"ine\n")
                    self.assertEqual(self.get("log", Range="bytes=8191-8193"), b"\0o\0")
            finally:
                stop.set()
            appending.result()
