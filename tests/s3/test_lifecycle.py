"""Lifecycle rules remove what they name once it is old enough, and nothing else. A day lasts a second."""

import os
import time
from typing import Any

from test_requests import Signed, code
from world import Case, client, gateway, needs_mount, run, world

from pykit.waiting import until


def rule(prefix: str, days: int = 1, **more: Any) -> dict[str, Any]:
    return {
        "ID": prefix,
        "Status": "Enabled",
        "Filter": {"Prefix": prefix},
        "Expiration": {"Days": days},
    } | more


class Lifecycle(Case):
    def setUp(self) -> None:
        super().setUp()
        process, self.url = gateway("--lifecycle-day=1s")
        self.addCleanup(process.terminate)
        self.s3 = client(self.url)

    def set_rules(self, s3: Any, *rules: dict[str, Any]) -> None:
        s3.put_bucket_lifecycle_configuration(Bucket=self.bucket, LifecycleConfiguration={"Rules": rules})

    def pass_a_day(self) -> None:
        self.put("tmp-witness")
        until("an expiry", lambda: "tmp-witness" not in self.keys())

    def test_objects_enter_the_trash_and_uploads_end(self) -> None:
        run("trash", "set", f"/{self.bucket}", "--keep", "1d")
        for key in ["late/a", "off/a", "other", "tmp/d/old"]:
            self.put(key, b"a")
            self.s3.create_multipart_upload(**self.at(key))
        rules = [rule("late/", 9999), rule("off/", Status="Disabled"), rule("a//b")]
        rules += [rule("tmp", AbortIncompleteMultipartUpload={"DaysAfterInitiation": 1})]
        self.set_rules(self.s3, *rules)
        self.assertEqual(self.tls.get_bucket_lifecycle_configuration(Bucket=self.bucket)["Rules"], rules)
        self.pass_a_day()
        until("the old object", lambda: self.keys() == ["late/a", "off/a", "other"])
        uploads = self.s3.list_multipart_uploads(Bucket=self.bucket)["Uploads"]
        self.assertEqual([upload["Key"] for upload in uploads], self.keys())
        self.s3.delete_bucket_lifecycle(Bucket=self.bucket)
        run("trash", "restore", f"/{self.bucket}/tmp/d/old")
        self.assertEqual(self.get("tmp/d/old"), b"a")

    def test_moved_directories_get_their_days_and_busy_ones_expire(self) -> None:
        top = f"/{self.bucket}"
        for key in ["new/d/old", "bin/back/old"]:
            self.put(key)
        # The first rule meets `back`, which then leaves and returns.
        self.set_rules(self.s3, rule("bin/", 9999), rule("tmp"))
        self.pass_a_day()
        self.pass_a_day()
        moved = time.monotonic()
        for old, new in [("bin/back", "away"), ("away", "bin/back"), ("new", "bin/new")]:
            run("fs", "mv", f"{top}/{old}", f"{top}/{new}")
        self.set_rules(self.s3, rule("bin/", 2))

        def have_expired() -> bool:
            self.put("bin/back/busy")
            left = [key for key in self.keys() if key.endswith("old")]
            self.assertTrue(len(left) == 2 or time.monotonic() - moved >= 2, left)
            return not left

        until("the moved objects", have_expired)
        self.assertNotIn("new", run("fs", "ls", f"{top}/bin"))

    def test_a_filter_spares_other_tags_and_sizes(self) -> None:
        for key, body, tags in [("a1", b"12", "k=x"), ("a2", b"1", "k=v"), ("a3", b"12", "k=v&l=w")]:
            self.s3.put_object(**self.at(key), Body=body, Tagging=tags)
        narrow = {"Prefix": "a", "Tags": [{"Key": "k", "Value": "v"}], "ObjectSizeGreaterThan": 1}
        rules = [rule("a", Filter={"And": narrow}), rule("tmp")]
        self.set_rules(self.s3, *rules)
        self.assertEqual(self.tls.get_bucket_lifecycle_configuration(Bucket=self.bucket)["Rules"], rules)
        self.pass_a_day()
        until("the tagged object", lambda: self.keys() == ["a1", "a2"])

    def test_rules_rest_in_copies(self) -> None:
        self.set_rules(self.s3, rule("tmp"))
        copies = self.copies()
        for copy in copies:
            self.s3.put_object(Bucket=copy, Key="tmp")
        self.pass_a_day()
        self.pass_a_day()
        for copy in copies:
            self.assertEqual(self.s3.list_objects_v2(Bucket=copy)["KeyCount"], 1)
            with self.refused("NoSuchLifecycleConfiguration"):
                self.s3.get_bucket_lifecycle_configuration(Bucket=copy)

    @needs_mount
    def test_rules_have_their_owners_rights_and_trust_no_mtime(self) -> None:
        top = world().mount / self.bucket
        ann = client(self.url, self.access_key("--uid", "4001", "--gid", "4001"))
        with self.refused("AccessDenied"):
            self.set_rules(ann, rule("tmp"))
        os.chown(top, 4001, 4001)
        self.put("tmp/of-root")
        for name in ["dated.css", "tmp-file"]:
            (top / name).write_text("a")
            os.utime(top / name, (0, 0))
        self.set_rules(ann, rule("dated", 9999), rule("tmp"))
        until("the mount's file", lambda: not (top / "tmp-file").exists())
        self.assertEqual(self.keys(), ["dated.css", "tmp/of-root"])
        self.assertEqual(self.s3.head_object(**self.at("dated.css"))["ContentType"], "text/css")
        ann.delete_bucket_lifecycle(Bucket=self.bucket)

    def test_other_rules_change_nothing(self) -> None:
        self.set_rules(self.s3, rule("a"))
        for expected, *rules in [
            ("InvalidRequest", rule("b", Filter={"And": {"Tags": [{"Key": "a", "Value": "b"}] * 2}})),
            ("NotImplemented", rule("b", Transitions=[{"Days": 1, "StorageClass": "GLACIER"}])),
            ("InvalidArgument", rule("b", 0)),
            ("InvalidArgument", rule("b"), rule("b")),
            ("MalformedXML", rule("b", Prefix="c")),
            ("MaxMessageLengthExceeded", *(rule(str(number)) for number in range(999))),
        ]:
            with self.refused(expected):
                self.set_rules(self.s3, *rules)
        for scope in ["", "<Filter>b</Filter>", "<Prefix><A>b</A></Prefix>", "<Prefix/><Prefix>b</Prefix>"]:
            inner = f"<Rule>{scope}<Status>Enabled</Status><Expiration><Days>1</Days></Expiration></Rule>"
            document = f"<LifecycleConfiguration>{inner}</LifecycleConfiguration>".encode()
            self.assertEqual(code(Signed("PUT", f"/{self.bucket}?lifecycle=").send(document)), "MalformedXML")
        self.assertEqual(self.s3.get_bucket_lifecycle_configuration(Bucket=self.bucket)["Rules"], [rule("a")])
