"""Visitors read only what an owner has opened, and upload only what a signer has allowed."""

import base64
import functools
import hmac
import http.client
import json
import os
import shutil
import subprocess
import unittest
from typing import Any

from test_requests import code, send
from test_rights import EVERYBODY, complete
from world import MIB, Case, client, gateway, needs_mount, run, world

CHROMIUM = shutil.which("chromium-headless-shell") or shutil.which("chromium")


@functools.cache
def url() -> str:
    world()
    return gateway("--public-buckets=/")[1]


def visit(method: str, path: str, body: bytes = b"", **headers: str) -> http.client.HTTPConnection:
    connection = http.client.HTTPConnection(url().removeprefix("http://"), timeout=120)
    connection.request(method, path, body, {name.replace("_", "-"): text for name, text in headers.items()})
    return connection


def answer(connection: http.client.HTTPConnection) -> tuple[int, http.client.HTTPMessage, bytes]:
    response = connection.getresponse()
    whole = response.status, response.headers, response.read()
    connection.close()
    return whole


def form(fields: dict[str, str], file: bytes = b"abc", name: str = "a.txt") -> bytes:
    start = '--BOUNDARY\r\nContent-Disposition: form-data; name="{}"\r\n\r\n'.format
    head = "".join(f"{start(field)}{value}\r\n" for field, value in fields.items())
    head += start(f'file"; filename="{name}')
    return head.encode() + file + f"\r\n{start('button')}\r\n--BOUNDARY--\r\n".encode()


class Web(Case):
    def setUp(self) -> None:
        super().setUp()
        self.s3 = client(url())

    def policy(self, pattern: str, **more: Any) -> str:
        usual = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject"}
        statement = usual | {"Resource": f"arn:aws:s3:::{self.bucket}/{pattern}"} | more
        return json.dumps({"Version": "2012-10-17", "Statement": [statement]})

    def open(self, pattern: str) -> None:
        self.s3.put_bucket_policy(Bucket=self.bucket, Policy=self.policy(pattern))

    def gives(self, expected: str, *keys: str) -> None:
        for key in keys:
            self.assertEqual(code(visit("GET", f"/{self.bucket}/{key}")), expected, key)


class Reading(Web):
    def test_a_policy_opens_only_the_bytes_below_its_prefix(self) -> None:
        body = os.urandom(MIB)
        for key, data in [("pub/a", b""), ("public", b""), ("pub/big", body)]:
            self.put(key, data)
        self.gives("AccessDenied", "pub/a")
        self.open("pub/*")
        self.assertEqual(self.s3.get_bucket_policy(Bucket=self.bucket)["Policy"], self.policy("pub/*"))
        self.gives("200", "pub/a", "pub/a?v=2")
        self.assertEqual(answer(visit("GET", f"/{self.bucket}/pub/big", range="bytes=9-"))[2], body[9:])
        self.gives("AccessDenied", "public", "pub/b", "", "?policy", "?uploads", "pub/a?acl", "pub/a?tagging")
        self.gives("InvalidArgument", "pub/../public", ".s3-uploads/a")
        self.gives("InvalidRequest", "pub/a?response-content-type=text/html")
        for method in ["PUT", "POST", "DELETE"]:
            self.assertEqual(code(visit(method, f"/{self.bucket}/pub/a")), "AccessDenied")
        self.assertEqual(code(visit("GET", "/")), "AccessDenied")
        world().s3.delete_bucket_policy(Bucket=self.bucket)
        self.gives("AccessDenied", "pub/a")

    def test_it_needs_the_operator_and_the_owner(self) -> None:
        self.put("a", ACL="public-read")
        self.assertEqual(code(send("GET", f"/{self.bucket}/a", {})), "AccessDenied")
        eve = client(url(), self.access_key("--uid", "4003", "--gid", "4003"))
        for expected, s3 in [("NotImplemented", world().s3), ("AccessDenied", eve)]:
            with self.refused(expected):
                s3.put_bucket_policy(Bucket=self.bucket, Policy=self.policy("*"))
            with self.refused(expected):
                s3.put_bucket_acl(Bucket=self.bucket, ACL="public-read")
        elsewhere = client(url(), self.access_key("--path", f"/{self.bucket}"))
        with self.refused("NotImplemented"):
            elsewhere.create_bucket(Bucket="inner", ACL="public-read")

    def test_other_policies_change_nothing(self) -> None:
        self.open("a")
        for expected, policy in [
            ("NotImplemented", self.policy("*", Effect="Deny")),
            ("NotImplemented", self.policy("*", Condition={"Bool": {"aws:SecureTransport": "true"}})),
            ("NotImplemented", self.policy("*", Action=["s3:GetObject", "s3:PutObject"])),
            ("NotImplemented", self.policy("*", Principal={"AWS": "ann"})),
            ("NotImplemented", self.policy("*.png")),
            ("MalformedPolicy", self.policy("*", Resource="arn:aws:s3:::other/*")),
            ("MalformedPolicy", self.policy("*").replace('"Effect"', '"Effect": "Deny", "Effect"')),
            ("MalformedPolicy", '{"Statement":' + "[" * 9000),
            ("MaxMessageLengthExceeded", self.policy("a" * 5000)),
            ("MaxMessageLengthExceeded", " " * MIB),
        ]:
            with self.refused(expected):
                self.s3.put_bucket_policy(Bucket=self.bucket, Policy=policy)
        self.assertEqual(self.s3.get_bucket_policy(Bucket=self.bucket)["Policy"], self.policy("a"))

    def test_public_read_opens_one_object_or_the_listing(self) -> None:
        self.put("a", ACL="public-read")
        self.s3.copy_object(**self.at("copy"), CopySource=self.at("a"))
        self.s3.copy_object(**self.at("b"), CopySource=self.at("copy"), ACL="public-read")
        upload = self.s3.create_multipart_upload(**self.at("c"), ACL="public-read")["UploadId"]
        self.s3.upload_part(**self.at("c"), UploadId=upload, PartNumber=1, Body=b"c")
        complete(self.s3, self.at("c") | {"UploadId": upload})
        self.gives("200", "a", "b", "c")
        self.gives("AccessDenied", "copy", "")
        self.assertIn("AllUsers", str(self.s3.get_object_acl(**self.at("a"))["Grants"]))
        self.s3.put_object_acl(**self.at("a"), ACL="private")
        self.put("b")
        self.s3.put_bucket_acl(Bucket=self.bucket, ACL="public-read")
        self.gives("AccessDenied", "a", "b", "copy", "?uploads")
        self.gives("NoSuchKey", "missing")
        self.s3.put_object_acl(**self.at("a"), ACL="public-read")
        self.gives("200", "a", "", "?list-type=2")

    def test_making_a_bucket_again_does_not_open_it(self) -> None:
        with self.refused("BucketAlreadyOwnedByYou"):
            self.s3.create_bucket(Bucket=self.bucket, ACL="public-read")
        self.gives("AccessDenied", "")

    def test_replacements_and_copies_of_a_private_object_can_be_opened(self) -> None:
        self.put("a")
        self.s3.put_object_acl(**self.at("a"), ACL="private")
        self.put("a")
        self.s3.copy_object(**self.at("b"), CopySource=self.at("a"))
        self.s3.copy_object(**self.at("c"), CopySource=self.at("a"), ACL="public-read")
        self.open("*")
        self.gives("AccessDenied", "a", "b")
        self.put("a", ACL="public-read")
        self.s3.put_object_acl(**self.at("b"), ACL="public-read")
        self.gives("200", "a", "b", "c")

    def test_snapshots_and_copies_are_closed(self) -> None:
        self.put("d/a", ACL="public-read")
        run("snapshot", "create", f"/{self.bucket}/d", "inner")
        run("fs", "clone", f"/{self.bucket}/d@inner", f"/{self.bucket}/e")
        self.gives("AccessDenied", "e/a")
        self.open("*")
        self.gives("AccessDenied", "d/.snapshot/inner/a")
        self.s3.put_bucket_acl(Bucket=self.bucket, ACL="public-read")
        self.gives("200", "d/a", "e/a", "")
        for copy in self.copies():
            run("fs", "mv", f"/{self.bucket}", f"/before-{copy}")
            run("fs", "mv", f"/{copy}", f"/{self.bucket}")
            self.assertEqual(self.keys(), ["d/a", "e/a"])
            self.gives("AccessDenied", "d/a", "e/a", "")

    def test_a_rollback_leaves_the_settings_of_the_bucket(self) -> None:
        self.put("a")
        self.put("pub/b")
        self.put("pub/c", ACL="public-read")
        self.set_all()
        run("snapshot", "create", f"/{self.bucket}", "open")
        self.open("pub/*")
        acl = self.s3.get_bucket_acl(Bucket=self.bucket)
        signed = [grant for grant in acl["Grants"] if "AllUsers" not in grant["Grantee"].get("URI", "")]
        signed.append({"Grantee": {"Type": "Group", "URI": EVERYBODY}, "Permission": "READ"})
        self.s3.put_bucket_acl(
            Bucket=self.bucket, AccessControlPolicy={"Owner": acl["Owner"], "Grants": signed}
        )
        self.s3.delete_bucket_lifecycle(Bucket=self.bucket)
        self.s3.put_object_acl(**self.at("pub/c"), ACL="private")
        run("snapshot", "rollback", f"/{self.bucket}@open")
        self.gives("AccessDenied", "a", "", "pub/c")
        self.gives("200", "pub/b")
        with self.refused("NoSuchLifecycleConfiguration"):
            self.s3.get_bucket_lifecycle_configuration(Bucket=self.bucket)

    def test_a_rollback_publishes_no_private_object(self) -> None:
        top, withdrawn = f"/{self.bucket}", ["again", "plain", "moved", "swapped/a", "pub/closed"]
        for key in [*withdrawn, "removed", "newer"]:
            self.put(key, ACL="public-read")
        self.open("pub/*")
        cors = {"CORSRules": [{"AllowedOrigins": ["*"], "AllowedMethods": ["GET"]}]}
        self.s3.put_bucket_cors(Bucket=self.bucket, CORSConfiguration=cors)
        run("snapshot", "create", top, "open")
        for name in ["moved", "swapped"]:
            run("fs", "mv", f"{top}/{name}", f"{top}/{name}.old")
        for key in withdrawn:
            self.put(key)
        self.put("again", ACL="private")
        self.s3.put_object_acl(**self.at("pub/closed"), ACL="private")
        self.put("newer", ACL="public-read")
        self.s3.delete_object(**self.at("removed"))
        self.s3.delete_bucket_cors(Bucket=self.bucket)
        for _ in range(2):
            run("snapshot", "rollback", f"{top}@open")
            self.gives("AccessDenied", *withdrawn)
            self.gives("200", "removed", "newer")
        with self.refused("NoSuchCORSConfiguration"):
            self.s3.get_bucket_cors(Bucket=self.bucket)
        self.s3.put_object_acl(**self.at("pub/closed"), ACL="public-read")
        self.gives("200", "pub/closed")

    @needs_mount
    def test_a_rollback_keeps_closed_what_a_policy_would_publish(self) -> None:
        top, closed = world().mount / self.bucket, ["pub/file", "pub/dir/a", "pub/replaced", "pub/listed"]
        for key in [*closed, "pub/open", "inner"]:
            self.put(key)
        subprocess.run(["setfacl", "-m", "u:7:r", top / "pub/listed"], check=True)
        run("snapshot", "create", f"/{self.bucket}", "open")
        self.open("pub/*")
        self.put("pub/replaced")
        for name in ["pub/file", "pub/dir", "pub/replaced", "pub/listed", "inner"]:
            (top / name).chmod(0o700)
        for part in ["/pub/file", "/pub", "", ""]:
            run("snapshot", "rollback", f"/{self.bucket}{part}@open")
            self.gives("AccessDenied", *closed)
            self.gives("200", "pub/open")
        modes = [(top / name).stat().st_mode & 0o777 for name in [*closed, "pub/dir", "inner"]]
        self.assertEqual(modes, [0o640] * 4 + [0o755, 0o644])
        self.assertIn("system.posix_acl_access", os.listxattr(top / "pub/listed"))

    @needs_mount
    def test_a_rollback_by_a_confined_key_publishes_nothing(self) -> None:
        top, closed = world().mount / self.bucket, ["file", "dir/a", "moved", "replaced"]
        # New files get an access list, so they are not bare.
        subprocess.run(["setfacl", "-m", "d:u:7:r", top], check=True)
        for key in [*closed, "open"]:
            self.put(key, ACL="public-read")
        run("snapshot", "create", f"/{self.bucket}", "open")
        (top / "moved").rename(top / "moved.old")
        for name in ["moved", "replaced"]:
            self.put(name)
        for name in ["file", "dir"]:
            (top / name).chmod(0o700)
        key = os.path.join(os.path.dirname(os.environ["POHMELFS_KEY"]), f"{self.bucket}.key")
        run("keys", "client", self.bucket, "--path", f"/{self.bucket}")
        run("snapshot", "rollback", "--key", key, f"/{self.bucket}@open")
        self.gives("AccessDenied", *closed)
        self.gives("200", "open")

    def set_all(self) -> None:
        self.open("*")
        self.s3.put_bucket_acl(Bucket=self.bucket, ACL="public-read")
        rules = [{"ID": "r", "Status": "Enabled", "Filter": {"Prefix": "t/"}, "Expiration": {"Days": 7}}]
        lifecycle = {"Rules": rules}
        self.s3.put_bucket_lifecycle_configuration(Bucket=self.bucket, LifecycleConfiguration=lifecycle)

    @needs_mount
    def test_stored_settings_keep_their_bytes(self) -> None:
        """Gateways of other releases read them."""
        self.set_all()
        top, policy = world().mount / self.bucket, self.policy("*").encode()
        top.chmod(0o755)
        seal = os.getxattr(top, "trusted.pohmelfs.s3.listed")
        self.assertEqual(seal[:-8], b"\1" + top.stat().st_ino.to_bytes(8, "big"))
        self.s3.put_bucket_acl(Bucket=self.bucket, ACL="private")
        for name, frozen in [
            ("policy", bytes([len(policy)]) + policy),
            ("lifecycle", bytes.fromhex("0000 fc8051010000 01 0172 01 02742f 01 0107 00")),
            ("closed", bytes.fromhex("fbed01 0000")),
        ]:
            self.assertEqual(os.getxattr(top, f"trusted.pohmelfs.s3.{name}"), seal + frozen, name)

    @needs_mount
    def test_files_of_a_mount_keep_their_modes_and_get_a_type(self) -> None:
        top = world().mount / self.bucket
        (top / "closed").mkdir(0o750)
        for name in ["a.PNG", "b.css", "plain", "secret", "closed/a"]:
            (top / name).write_text("x")
            (top / name).chmod(0o640 if name == "secret" else 0o644)
        (top / "link").symlink_to("plain")
        self.open("*")
        for key in ["secret", "closed/a"]:
            with self.refused("AccessDenied"):
                self.s3.put_object_acl(**self.at(key), ACL="public-read")
        with self.refused("AccessDenied"):
            self.s3.copy_object(**self.at("copy"), CopySource=self.at("secret"), ACL="public-read")
        self.s3.copy_object(**self.at("copy"), CopySource=self.at("secret"))
        self.gives("AccessDenied", "secret", "closed/a", "link", "copy")
        self.put("put.html")
        for key, *expected in [
            ("a.PNG", "image/png", "nosniff"),
            ("b.css", "text/css", "nosniff"),
            ("plain", "application/octet-stream", "nosniff"),
            ("put.html", "application/octet-stream", None),
        ]:
            _, headers, _ = answer(visit("HEAD", f"/{self.bucket}/{key}"))
            self.assertEqual([headers["content-type"], headers["x-content-type-options"]], expected)


class Forms(Web):
    def sign(self, *conditions: Any, seconds: int = 600, **fields: str) -> dict[str, str]:
        both = [*conditions, *({name: value} for name, value in fields.items())]
        return dict(
            self.s3.generate_presigned_post(self.bucket, "up/${filename}", fields, both, seconds)["fields"]
        )

    def post(self, body: bytes, **headers: str) -> http.client.HTTPConnection:
        kind = "multipart/form-data; boundary=BOUNDARY"
        return visit("POST", f"/{self.bucket}", body, content_type=kind, **headers)

    def test_fields_describe_the_object_and_headers_do_not(self) -> None:
        body, fields = os.urandom(5 * MIB), self.sign(["starts-with", "$x-amz-meta-a", ""])
        sent = form(fields | {"X-Amz-Meta-A": "b"}, body, "C:\\d\\é.bin")
        self.assertEqual(code(self.post(sent, x_amz_acl="public-read", x_amz_meta_c="d")), "204")
        self.assertEqual(self.get("up/é.bin"), body)
        head = self.s3.head_object(**self.at("up/é.bin"))
        self.assertEqual((head["Metadata"], head["ContentType"]), ({"a": "b"}, "application/octet-stream"))
        self.gives("AccessDenied", "up/%C3%A9.bin")
        status, _, xml = answer(self.post(form(self.sign(success_action_status="201"), b"", "<&")))
        self.assertEqual((status, b"<Key>up/&lt;&amp;</Key>" in xml), (201, True))
        status, headers, _ = answer(self.post(form(self.sign(success_action_redirect="/done?a#b"))))
        self.assertEqual(status, 303)
        self.assertRegex(headers["location"], r"^/done\?a&bucket=\w+&key=up%2Fa.txt&etag=%22\w{32}%22#b$")

    def test_version_2_signs_a_form_too(self) -> None:
        usual = json.dumps(
            {"expiration": "2999-01-01T00:00:00Z", "conditions": [{"bucket": self.bucket}, {"key": "a"}]}
        )
        writer, reader = self.access_key(), self.access_key("--read-only")
        for expected, key, text in [
            ("AccessDenied", reader, usual),
            ("AccessDenied", writer, usual.replace(self.bucket, "other")),
            ("SignatureDoesNotMatch", writer | {"secret": "wrong"}, usual),
            ("InvalidPolicyDocument", writer, usual[:-1]),
            ("204", writer, usual),
        ]:
            policy = base64.b64encode(text.encode())
            signature = base64.b64encode(hmac.digest(key["secret"].encode(), policy, "sha1")).decode()
            fields = {
                "key": "a",
                "AWSAccessKeyId": key["id"],
                "policy": policy.decode(),
                "signature": signature,
            }
            self.assertEqual(code(self.post(form(fields))), expected)

    def test_a_bad_form_changes_nothing(self) -> None:
        good = self.sign(["content-length-range", 2, MIB], ["starts-with", "$Content-Type", "image/"])
        good["Content-Type"] = "image/png"
        self.assertEqual(code(self.post(form(good, bytes(MIB)))), "204")
        for expected, body in [
            ("EntityTooLarge", form(good, bytes(MIB + 1))),
            ("EntityTooSmall", form(good, b"a")),
            ("AccessDenied", form({"key": "up/a"})),
            ("AccessDenied", form(self.sign(seconds=-9))),
            ("AccessDenied", form(good | {"key": "other"})),
            ("AccessDenied", form(good | {"acl": "public-read"})),
            ("AccessDenied", form(good | {"Content-Type": "image/png, text/html"})),
            ("SignatureDoesNotMatch", form(good | {"policy": self.sign()["policy"]})),
            ("InvalidPolicyDocument", form(self.sign(["ends-with", "$key", "t"]))),
            ("NotImplemented", form(self.sign(acl="public-read-write"))),
            ("BadDigest", form(good | {"x-amz-checksum-crc32": "AAAAAA=="})),
            ("InvalidArgument", form(good | {"key": "up/../a"})),
            ("InvalidArgument", form(good | {"KEY": "up/b"})),
            ("InvalidArgument", form(good | {"file": "another"})),
            ("InvalidArgument", form(good | {"Content-Type": "image/png\r\na: b"})),
            ("InvalidArgument", form(good, name="")),
            ("MalformedPOSTRequest", form(good, bytes(9000))[:-200]),
            ("MalformedPOSTRequest", form(good).replace(b"\r", b"")),
            ("MaxPostPreDataLengthExceededError", form(good | {"x-ignore-a": "a" * 99_000})),
            ("MaxPostPreDataLengthExceededError", bytes(99_000)),
        ]:
            self.assertEqual(code(self.post(body)), expected, body[:2000])
        self.assertEqual(code(self.post(form(good), content_length=str(9 * MIB))), "EntityTooLarge")
        self.assertEqual([self.get(key) for key in self.keys()], [bytes(MIB)])

    @unittest.skipUnless(CHROMIUM, "needs Chromium")
    def test_a_browser_uploads_an_image_and_shows_it(self) -> None:
        fields = self.sign(
            ["eq", "$Content-Type", "image/png"], acl="public-read", success_action_status="200"
        )
        inputs = "".join(f'<input type=hidden name="{name}" value="{text}">' for name, text in fields.items())
        page = f"""<iframe name=result></iframe><canvas width=37></canvas>
            <form action=/{self.bucket} target=result method=post enctype=multipart/form-data>{inputs}
            <input name=Content-Type value=image/png><input type=file name=file><input type=submit name=go>
            </form><img onload="document.title = 'width ' + this.naturalWidth"><script>
            const [frame, canvas, form, image] = document.querySelectorAll("iframe, canvas, form, img");
            const png = Uint8Array.from(atob(canvas.toDataURL().split(",")[1]), c => c.charCodeAt());
            const chosen = new DataTransfer();
            chosen.items.add(new File([png], "my cat.png"));
            form.file.files = chosen.files;
            frame.onload = () => image.src = "up/my cat.png";
            form.go.click();
            </script>"""
        self.put("page", page.encode(), ContentType="text/html", ACL="public-read")
        words = [str(CHROMIUM), "--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"]
        words += ["--disable-background-networking", "--no-proxy-server", "--virtual-time-budget=60000"]
        words += ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--dump-dom"]
        words += [f"--user-data-dir={world().dir / 'browser'}", f"{url()}/{self.bucket}/page"]
        shown = subprocess.run(words, check=True, capture_output=True, text=True, timeout=120).stdout
        self.assertIn("<title>width 37</title>", shown)
