"""A bucket as an end of a mirror. Both ends are in one cluster."""

import os
import subprocess
from pathlib import Path

from test_requests import code
from test_web import Web, visit
from world import PROGRAM, run

TAG = {"Key": "state", "Value": "draft"}


class Mirrors(Web):
    def setUp(self) -> None:
        super().setUp()
        self.near, self.far = self.bucket, f"{self.bucket}-far"
        self.addCleanup(self.end)

    def end(self) -> None:
        for side in (self.near, self.far):
            run("mirror", "promote", f"/{side}")
            run("mirror", "end", f"/{side}")

    def mirror(self, command: str, side: str, *flags: str, key: str = "") -> tuple[int, str]:
        other = self.far if side == self.near else self.near
        to = ["--to", f"pohmelfs://{os.environ['POHMELFS_CLUSTER']}/{other}"]
        words = [PROGRAM, "mirror", command, f"/{side}", *to, "--to-key", key or os.environ["POHMELFS_KEY"]]
        done = subprocess.run([*words, *flags], check=False, text=True, capture_output=True, timeout=120)
        return done.returncode, done.stderr

    def succeeds(self, command: str, side: str, *flags: str) -> None:
        status, said = self.mirror(command, side, *flags)
        self.assertEqual(status, 0, said)

    def test_a_target_serves_no_visitor_and_each_side_has_its_own_policy(self) -> None:
        self.put("pub/old")
        self.put("marked", ACL="public-read")
        self.put("changed", ACL="public-read")
        self.s3.put_bucket_acl(Bucket=self.near, ACL="public-read")
        self.open("pub/*")
        self.succeeds("setup", self.near)
        self.succeeds("switch", self.near)
        self.s3.put_object(Bucket=self.far, Key="pub/new", Body=b"")
        self.s3.put_object_tagging(Bucket=self.far, Key="changed", Tagging={"TagSet": [TAG]})
        self.succeeds("run", self.far, "--once")
        self.assertEqual(self.keys(), ["changed", "marked", "pub/new", "pub/old"])
        self.gives("AccessDenied", "pub/old", "pub/new", "marked", "missing", "")
        self.assertEqual(code(visit("GET", f"/{self.far}/pub/new")), "AccessDenied")
        with self.refused("AccessDenied"):
            self.put("other")

        self.s3.delete_bucket_policy(Bucket=self.near)
        self.open("pub/old")
        self.succeeds("switch", self.far)
        self.gives("200", "pub/old", "marked", "")
        self.gives("AccessDenied", "pub/new", "changed")

    def test_the_acls_of_a_target_neither_stick_nor_change_its_modes(self) -> None:
        self.put("a")
        self.succeeds("setup", self.near)
        self.succeeds("run", self.near, "--once")
        self.s3.put_bucket_acl(Bucket=self.far, ACL="public-read")
        with self.refused("AccessDenied"):
            self.s3.put_bucket_acl(Bucket=self.far, ACL="private")
        run("mirror", "promote", f"/{self.far}")
        self.assertEqual(code(visit("GET", f"/{self.far}/")), "AccessDenied")
        self.s3.put_object_acl(Bucket=self.far, Key="a", ACL="private")
        self.succeeds("demote", self.far)
        self.succeeds("run", self.near, "--once")
        near, far = (self.s3.get_object_acl(Bucket=side, Key="a")["Grants"] for side in (self.near, self.far))
        self.assertEqual(near, far)

    def test_a_confined_key_loses_no_header(self) -> None:
        self.put("a", ContentType="image/png")
        self.succeeds("setup", self.near)
        run("keys", "client", self.far, "--path", f"/{self.far}")
        confined = str(Path(os.environ["POHMELFS_KEY"]).with_name(f"{self.far}.key"))
        status, said = self.mirror("run", self.near, "--once", key=confined)
        self.assertEqual(status, 1)
        self.assertIn("key for all files", said)
        self.succeeds("run", self.near, "--once")
        self.assertEqual(self.s3.head_object(Bucket=self.far, Key="a")["ContentType"], "image/png")
        self.put("a", ContentType="text/plain")
        self.assertNotIn("partly", self.mirror("run", self.near, "--once", key=confined)[1])
        self.assertEqual(self.s3.head_object(Bucket=self.far, Key="a")["ContentType"], "image/png")
