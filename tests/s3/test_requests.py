"""Requests made by hand: each bad one gets the error of S3, and leaves nothing."""

import base64
import contextlib
import hashlib
import hmac
import http.client
import os
import re
import signal
import socket
import subprocess
import time

from world import MIB, Case, client, gateway, world

from pykit.waiting import until

BODY, CRC32C = b"123456789", "4waSgw=="
SIGNED_CHUNKS = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def send(method: str, target: str, headers: dict[str, str], body: bytes = b"") -> http.client.HTTPConnection:
    connection = http.client.HTTPConnection(world().url.removeprefix("http://"), timeout=120)
    connection.request(method, target.removeprefix(world().url), body, headers)
    return connection


def code(connection: http.client.HTTPConnection) -> str:
    response = connection.getresponse()
    found = re.search("<Code>(.*?)</Code>", response.read().decode())
    connection.close()
    return found[1] if found else str(response.status)


class Signed:
    def __init__(self, method: str, target: str, headers: dict[str, str] | None = None, age: int = 0) -> None:
        self.method, self.target, self.previous = method, target, ""
        self.time = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(time.time() - age))
        self.scope = f"{self.time[:8]}/any/s3/aws4_request"
        usual = {"host": "localhost", "x-amz-date": self.time, "x-amz-content-sha256": "UNSIGNED-PAYLOAD"}
        self.headers = dict(sorted((usual | (headers or {})).items()))
        names, lines = ";".join(self.headers), "".join(f"{k}:{v}\n" for k, v in self.headers.items())
        path, _, query = target.partition("?")
        canonical = "\n".join([method, path, query, lines, names, self.headers["x-amz-content-sha256"]])
        self.headers["authorization"] = (
            f"AWS4-HMAC-SHA256 Credential={os.environ['AWS_ACCESS_KEY_ID']}/{self.scope},"
            f"SignedHeaders={names},Signature={self.sign('', sha256(canonical.encode()))}"
        )

    def sign(self, kind: str, hashes: str) -> str:
        key = f"AWS4{os.environ['AWS_SECRET_ACCESS_KEY']}".encode()
        text = f"AWS4-HMAC-SHA256{kind}\n{self.time}\n{self.scope}\n{self.previous}{hashes}"
        for word in [*self.scope.split("/"), text]:
            key = hmac.digest(key, word.encode(), "sha256")
        self.previous = f"{key.hex()}\n"
        return key.hex()

    def chunks(self, trailer: str) -> bytes:
        text = ""
        for chunk in [BODY[:4], BODY[4:], b""]:
            signature = self.sign("-PAYLOAD", f"{sha256(b'')}\n{sha256(chunk)}")
            text += f"{len(chunk):x};chunk-signature={signature}\r\n{chunk.decode()}\r\n"
        if trailer:
            signature = self.sign("-TRAILER", sha256(f"{trailer}\n".encode()))
            text = f"{text[:-2]}{trailer}\r\nx-amz-trailer-signature:{signature}\r\n\r\n"
        return text.encode()

    def send(self, body: bytes = BODY) -> http.client.HTTPConnection:
        return send(self.method, self.target, self.headers, body)


class Requests(Case):
    def test_signatures_are_bound_to_their_request_and_time(self) -> None:
        path = f"/{self.bucket}/d/a"
        url, expired, endless = (
            self.s3.generate_presigned_url("put_object", self.at("d/a"), seconds)
            for seconds in [600, -9, 10**7]
        )
        for expected, sent in [
            ("AccessDenied", send("PUT", path, {})),
            ("InvalidRequest", send("PUT", path, {"authorization": "AWS id:version2"})),
            ("RequestTimeTooSkewed", Signed("PUT", path, age=1000).send()),
            ("SignatureDoesNotMatch", send("PUT", path + "b", Signed("PUT", path).headers)),
            ("SignatureDoesNotMatch", send("DELETE", url, {})),
            ("AccessDenied", send("PUT", url, {"x-amz-copy-source": "a/b"})),
            ("AccessDenied", send("PUT", expired, {})),
            ("AuthorizationQueryParametersError", send("PUT", endless, {})),
        ]:
            self.assertEqual(code(sent), expected)
        self.assertEqual(self.keys(), [])
        self.assertEqual(code(send("PUT", url, {}, BODY)), "200")
        self.assertEqual(code(Signed("PUT", "/b", {"host": f"{self.bucket}.localhost:1"}).send()), "200")
        self.assertEqual([self.get(key) for key in self.keys()], [BODY, BODY])

    def test_only_reads_ignore_the_hints_of_minio(self) -> None:
        for expected, method, query in [
            ("200", "GET", "list-type=2&metadata=true"),
            ("NoSuchLifecycleConfiguration", "GET", "lifecycle=&withUpdatedAt=true"),
            ("NotImplemented", "DELETE", "metadata=true"),
        ]:
            self.assertEqual(code(Signed(method, f"/{self.bucket}?{query}").send(b"")), expected, query)

    def test_bad_keys_headers_and_documents(self) -> None:
        top = f"/{self.bucket}"
        for key in ["../a", "a/%2e%2e/b", "a//b", "./a", "a%00", ".s3-uploads/a", "d/.snapshot/a", "full/"]:
            self.assertEqual(code(Signed("PUT", f"{top}/{key}").send()), "InvalidArgument", key)
        self.assertEqual(code(Signed("PUT", f"{top}/{'n' * 256}").send()), "KeyTooLongError")
        self.assertEqual(code(Signed("PUT", "/../a").send()), "InvalidBucketName")
        self.assertEqual(code(Signed("DELETE", f"{top}?website=").send()), "NotImplemented")
        self.assertEqual(code(Signed("GET", f"{top}?encoding-type=rot13").send(b"")), "InvalidArgument")
        for expected, name, value in [
            ("BadDigest", "content-md5", "A" * 22 + "=="),
            ("InvalidDigest", "content-md5", "x"),
            ("BadDigest", "x-amz-checksum-crc32", CRC32C),
            ("BadDigest", "x-amz-trailer", "x-amz-checksum-crc32"),
            ("XAmzContentSHA256Mismatch", "x-amz-content-sha256", sha256(b"")),
            ("EntityTooLarge", "x-amz-decoded-content-length", str(6 << 30)),
            ("MetadataTooLarge", "x-amz-meta-a", "a" * 9000),
            ("InvalidRequest", "x-amz-sdk-checksum-algorithm", "SHA256"),
            ("InvalidRequest", "content-range", "bytes 0-8/20"),
            ("InvalidArgument", "x-amz-checksum-type", "OTHER"),
            ("NotImplemented", "x-amz-acl", "public-read"),
            ("NotImplemented", "x-amz-server-side-encryption", "AES256"),
        ]:
            self.assertEqual(code(Signed("PUT", f"{top}/d/a", {name: value}).send()), expected, name)
        for expected, document in [
            ("MalformedXML", b"<Delete>" * 100_000),
            (
                "MalformedXML",
                b'<!DOCTYPE a [<!ENTITY b "c">]><Delete><Object><Key>&b;</Key></Object></Delete>',
            ),
            ("MaxMessageLengthExceeded", b" " * (4 * MIB + 1)),
        ]:
            self.assertEqual(code(Signed("POST", f"{top}?delete=").send(document)), expected)
        self.assertEqual(self.keys(), [])
        self.put("a", BODY, ChecksumCRC64NVME="rosUhgp5mIg=")
        with self.refused("InvalidArgument"):
            self.get("a", ResponseContentType="a\r\nb: c")

    def test_hashes_are_checked_and_kept(self) -> None:
        for name, value in [
            ("SHA512", base64.b64encode(hashlib.sha512(BODY).digest()).decode()),
            ("MD5", "JfnnlDI7RTiF9RgfG2JNCw=="),
            ("XXHASH64", "jLhB20DmroM="),
            ("XXHASH3", "ctyxi2ehff8="),
            ("XXHASH128", "MxGUd+3l3NXpcWQnaB1YYA=="),
        ]:
            at, header = self.at(name), f"x-amz-checksum-{name.lower()}"
            request = Signed("PUT", f"/{self.bucket}/{name}", {header: value})
            self.assertEqual([code(request.send(body)) for body in [BODY[::-1], BODY]], ["BadDigest", "200"])
            head = self.s3.head_object(**at, ChecksumMode="ENABLED")
            self.assertEqual(head["ResponseMetadata"]["HTTPHeaders"][header], value)
            begun = self.s3.create_multipart_upload(**at, ChecksumAlgorithm=name)
            upload = at | {"UploadId": begun["UploadId"]}
            etag = self.s3.upload_part_copy(**upload, PartNumber=1, CopySource=at)["CopyPartResult"]["ETag"]
            parts = {"Parts": [{"PartNumber": 1, "ETag": etag}]}
            self.s3.complete_multipart_upload(**upload, MultipartUpload=parts)
            head = self.s3.head_object(**at, ChecksumMode="ENABLED", PartNumber=1)
            self.assertEqual(head["ResponseMetadata"]["HTTPHeaders"][header], value)

    def test_signed_chunks(self) -> None:
        for expected, length, checksum, old, new in [
            ("IncompleteBody", 8, "", b"", b""),
            ("IncompleteBody", 10, "", b"", b""),
            ("IncompleteBody", 9, "", b"\n1234\r", b"\n12345\r"),
            ("SignatureDoesNotMatch", 9, "", b"\n1234\r", b"\n4321\r"),
            ("SignatureDoesNotMatch", 9, "AAAAAA==", b"AAAAAA==", CRC32C.encode()),
            ("BadDigest", 9, "AAAAAA==", b"", b""),
            ("200", 9, "", b"", b""),
            ("200", 9, CRC32C, b"", b""),
        ]:
            headers = {"x-amz-content-sha256": SIGNED_CHUNKS, "x-amz-decoded-content-length": str(length)}
            if checksum:
                headers["x-amz-content-sha256"] += "-TRAILER"
                headers["x-amz-trailer"] = "x-amz-checksum-crc32c"
            request = Signed("PUT", f"/{self.bucket}/a", headers)
            body = request.chunks(checksum and f"x-amz-checksum-crc32c:{checksum}")
            self.assertEqual(code(request.send(body.replace(old, new))), expected)
            self.assertEqual([self.get(key) for key in self.keys()], [BODY] * (expected == "200"))

    def test_bodies_that_end_early_or_stall_leave_no_block(self) -> None:
        def blocks() -> bytes:
            # By contents, because the compaction of other tests' files makes blocks too.
            command = ["find", *world().dir.glob("data-?"), "-ignore_readdir_race", "-size", "+3M"]
            return subprocess.check_output([*command, "-exec", "grep", "-lsF", self.bucket, "{}", ";"])

        request = Signed("PUT", f"/{self.bucket}/d/a", {"content-length": str(9 * MIB)})
        stalled = request.send()
        cut = request.send(self.bucket.encode().ljust(5 * MIB))
        until("the first block", blocks)
        cut.sock.shutdown(socket.SHUT_WR)
        self.assertEqual((code(cut), code(stalled), self.keys()), ("IncompleteBody", "RequestTimeout", []))
        until("the block to be freed", lambda: not blocks())

    def test_cors_rules_decide_preflights_and_answers(self) -> None:
        rules = [
            {"AllowedOrigins": ["https://*.example"], "AllowedMethods": ["PUT"], "ExposeHeaders": ["ETag"]}
        ]
        self.s3.put_bucket_cors(Bucket=self.bucket, CORSConfiguration={"CORSRules": rules})
        self.assertEqual(self.tls.get_bucket_cors(Bucket=self.bucket)["CORSRules"], rules)
        url = self.s3.generate_presigned_url("put_object", self.at("a"))
        for origin, is_allowed in [("https://a.example", True), ("https://a.example.test", False)]:
            for method, target in [("OPTIONS", url), ("OPTIONS", url.split("?")[0]), ("PUT", url)]:
                sent = send(method, target, {"origin": origin, "access-control-request-method": "PUT"})
                allowed = sent.getresponse().getheader("access-control-allow-origin")
                sent.close()
                self.assertEqual(allowed, origin if is_allowed else None)

    def test_a_gateway_without_its_cluster_says_that_it_is_not_ready(self) -> None:
        def probe() -> int:
            with contextlib.closing(send("GET", "/readyz", {})) as sent:
                sent.sock.settimeout(10)
                return sent.getresponse().status

        pids = [int(file.read_text()) for file in world().dir.glob("meta-*.pid")]
        try:
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            until("the refusal", lambda: probe() == 503)
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGCONT)
        until("the gateway", lambda: probe() == 200)

    def test_a_plus_in_a_source_is_a_space_unless_only_the_plus_exists(self) -> None:
        request = Signed("PUT", f"/{self.bucket}/copy", {"x-amz-copy-source": f"{self.bucket}/a+b"})
        for key in ["a+b", "a b"]:
            self.put(key, key.encode())
            self.assertEqual((code(request.send(b"")), self.get("copy")), ("200", key.encode()))

    def test_answers_have_the_form_that_clients_expect(self) -> None:
        headers = {f"x-amz-meta-{number}": "v" for number in range(150)} | {"expect": "100-continue"}
        sent = Signed("PUT", f"/{self.bucket}/many", headers).send(b"")
        answer = sent.getresponse()
        self.assertIn("ETag", dict(answer.getheaders()))
        # No `100 Continue` comes for an empty body, and botocore would misread the next answer.
        self.assertEqual((answer.status, answer.getheader("connection")), (200, "close"))
        sent.close()
        self.put("empty")
        self.assertEqual(self.get("empty", Range="bytes=-5"), b"")
        at = self.at("a b")
        at["UploadId"] = self.s3.create_multipart_upload(**at, ChecksumAlgorithm="CRC32")["UploadId"]
        part = {"PartNumber": 1, "ETag": self.s3.upload_part(**at, PartNumber=1, Body=b"")["ETag"]}
        with self.refused("InvalidPart"):
            self.s3.complete_multipart_upload(**at, MultipartUpload={"Parts": [part | {"ChecksumSHA1": "A"}]})
        with self.refused("InvalidRequest"):
            self.s3.complete_multipart_upload(
                **at, MultipartUpload={"Parts": [part]}, ChecksumType="FULL_OBJECT"
            )
        done = self.tls.complete_multipart_upload(**at, MultipartUpload={"Parts": [part]})
        self.assertEqual(done["Location"], f"{self.tls.meta.endpoint_url}/{self.bucket}/a%20b")
        self.assertEqual(self.get("a b"), b"")

    def test_clients_that_pause_keep_no_memory_from_others(self) -> None:
        body, url = os.urandom(20 * MIB), gateway("--memory=16MiB")[1]
        s3 = client(url)
        self.put("long", body)
        readers = [s3.get_object(**self.at("long"))["Body"] for _ in range(3)]
        writers = [http.client.HTTPConnection(url.removeprefix("http://"), timeout=120) for _ in range(5)]
        for number, writer in enumerate(writers):
            request = Signed("PUT", f"/{self.bucket}/{number}", {"content-length": "400000"})
            writer.request("PUT", request.target, body[:100_000], request.headers)
        # Had this waited for the others, the gateway would have given up on them.
        s3.put_object(**self.at("short"), Body=body[:100_000])
        for writer in writers:
            writer.send(body[100_000:400_000])
        self.assertEqual([code(writer) for writer in writers], ["200"] * 5)
        self.assertTrue(all(self.get(str(number)) == body[:400_000] for number in range(5)))
        self.assertTrue(all(reader.read() == body for reader in readers))
