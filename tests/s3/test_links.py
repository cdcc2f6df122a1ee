"""A link of signature version 2, the default of boto3 and django-storages, does only what was signed."""

from typing import Any

from test_requests import code, send
from test_rights import complete
from test_web import answer
from world import Case, client, world


class Links(Case):
    def link(self, call: str, key: str = "a", seconds: int = 600, **more: Any) -> str:
        subject = self.at(key) if key else {"Bucket": self.bucket}
        url = str(client(world().url, version="s3").generate_presigned_url(call, subject | more, seconds))
        self.assertIn("AWSAccessKeyId", url)
        return url

    def test_links_read_and_write(self) -> None:
        key, saved = "d/ü +?&%~(1).txt", 'attachment; filename="Q&A.txt"'
        url = self.link("put_object", key, ContentType="a/b", Metadata={"by": "ann"})
        self.assertEqual(code(send("PUT", url, {"content-type": "a/b"}, b"abc")), "200")
        url = self.link("get_object", key, ResponseContentDisposition=saved)
        for sent in [
            send("GET", url, {}),
            send("GET", self.link("get_object", key, 10**10, ResponseContentDisposition=saved), {}),
            send("GET", url.replace("%28", "("), {}),
            send("GET", url.replace(f"/{self.bucket}", ""), {"host": f"{self.bucket}.localhost"}),
        ]:
            _, headers, body = answer(sent)
            self.assertEqual(body, b"abc")
            self.assertEqual((headers["content-disposition"], headers["x-amz-meta-by"]), (saved, "ann"))
        self.assertEqual(code(send("DELETE", self.link("delete_object", key), {})), "204")
        upload = self.s3.create_multipart_upload(**self.at("a"))["UploadId"]
        url = self.link("upload_part", UploadId=upload, PartNumber=1)
        self.assertEqual(code(send("PUT", url, {}, b"part")), "200")
        complete(self.s3, self.at("a") | {"UploadId": upload})
        self.assertEqual([self.get(key) for key in self.keys()], [b"part"])

    def test_changed_links_are_refused(self) -> None:
        self.put("a", b"old")
        get, put, wrong = self.link("get_object"), self.link("put_object"), "SignatureDoesNotMatch"
        saved = self.link("get_object", ResponseCacheControl="a", ResponseContentDisposition="attachment")
        attributes = self.link("get_object_attributes", ObjectAttributes=["ETag"])
        listing = self.link("list_objects", "", Prefix="b")
        for expected, method, url, headers in [
            ("AccessDenied", "GET", self.link("get_object", seconds=-9), {}),
            (wrong, "GET", get.replace("Expires=", "Expires=1"), {}),
            (wrong, "GET", get.replace("/a?", "/b?"), {}),
            (wrong, "GET", get, {"host": "other.localhost"}),
            (wrong, "GET", f"{get}&acl", {}),
            (wrong, "GET", f"{get}&response-content-type=text/html", {}),
            (wrong, "DELETE", get, {}),
            (wrong, "PUT", put, {"x-amz-copy-source": f"{self.bucket}/b"}),
            (wrong, "PUT", put, {"content-type": "text/html"}),
            (wrong, "PUT", f"{put}&x-amz-acl=public-read", {}),
            ("InvalidRequest", "PUT", f"{put}&X-Amz-Acl=public-read", {}),
            ("InvalidRequest", "GET", f"{get}&attributes", {}),
            ("InvalidRequest", "GET", saved.replace("&response-", "%26response-"), {}),
            ("InvalidRequest", "GET", attributes.replace("?attributes&", "?"), {}),
            ("InvalidRequest", "GET", listing.replace("prefix=b&encoding-type=url&", ""), {}),
        ]:
            self.assertEqual(code(send(method, url, headers)), expected, (method, url, headers))
        self.assertEqual(self.get("a"), b"old")
