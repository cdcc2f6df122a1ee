"""What a GET returns can be put back, also with the changes that tools make to an ACL."""

from typing import Any

from test_web import Web
from world import client, gateway, needs_mount, world

VISITORS = {"Type": "Group", "URI": "http://acs.amazonaws.com/groups/global/AllUsers"}
PUBLIC = {"Grantee": VISITORS, "Permission": "READ"}


def get(s3: Any, setting: str, at: dict[str, str]) -> dict[str, Any]:
    found = dict(getattr(s3, f"get_{setting}")(**at))
    del found["ResponseMetadata"]
    return found


class Settings(Web):
    def test_each_gateway_takes_back_what_it_shows(self) -> None:
        bucket = {"Bucket": self.bucket}
        self.put("a", ACL="public-read", Tagging="a=%26+b")
        self.put("d/")
        self.open("pub/*")
        cors = {"ID": "a", "AllowedOrigins": ["*"], "AllowedMethods": ["GET"], "MaxAgeSeconds": 5}
        rule = {"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 9}}
        self.s3.put_bucket_cors(**bucket, CORSConfiguration={"CORSRules": [cors]})
        self.s3.put_bucket_lifecycle_configuration(**bucket, LifecycleConfiguration={"Rules": [rule]})
        self.s3.put_bucket_tagging(**bucket, Tagging={"TagSet": [{"Key": "a", "Value": ""}]})
        for setting, at, argument in [
            ("bucket_acl", bucket, "AccessControlPolicy"),
            ("bucket_cors", bucket, "CORSConfiguration"),
            ("bucket_lifecycle_configuration", bucket, "LifecycleConfiguration"),
            ("bucket_policy", bucket, ""),
            ("bucket_tagging", bucket, "Tagging"),
            ("bucket_versioning", bucket, "VersioningConfiguration"),
            *(("object_acl", self.at(key), "AccessControlPolicy") for key in ["a", "d/"]),
            *(("object_tagging", self.at(key), "Tagging") for key in ["a", "d/"]),
        ]:
            for s3 in [self.s3, self.tls]:
                shown = get(s3, setting, at)
                getattr(s3, f"put_{setting}")(**at, **({argument: shown} if argument else shown))
                self.assertEqual(get(s3, setting, at), shown)
        with self.refused("InvalidBucketState"):
            self.s3.put_bucket_versioning(**bucket, VersioningConfiguration={"Status": "Enabled"})

    def test_aes256_is_accepted_if_the_disks_are_declared_encrypted(self) -> None:
        process, url = gateway("--disks=encrypted")
        self.addCleanup(process.terminate)
        declared, aes = client(url), {"ServerSideEncryption": "AES256"}
        for s3, asked in [
            (self.s3, aes),
            (declared, {"ServerSideEncryption": "aws:kms"}),
            (declared, {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}),
        ]:
            with self.refused("NotImplemented"):
                s3.put_object(**self.at("a"), **asked)
        self.assertEqual(self.keys(), [])
        for reply in [declared.put_object(**self.at("a"), **aes), declared.head_object(**self.at("a"))]:
            self.assertEqual(reply["ServerSideEncryption"], "AES256")

    def test_documents_publish_and_withdraw(self) -> None:
        self.put("a")
        for kind, at in [("object_acl", self.at("a")), ("bucket_acl", {"Bucket": self.bucket})]:
            usual = get(self.s3, kind, at)
            private = usual | {"Grants": usual["Grants"][:1]}
            public = usual | {"Grants": [PUBLIC, *private["Grants"]]}
            for acl in [public, private, public, usual, private, usual]:
                getattr(self.s3, f"put_{kind}")(**at, AccessControlPolicy=acl)
                self.assertEqual(get(self.s3, kind, at), acl)
                self.gives("200" if acl == public else "AccessDenied", at.get("Key", ""))

    def test_other_documents_change_nothing(self) -> None:
        self.put("a")
        usual = get(self.s3, "object_acl", self.at("a"))
        eve = client(self.s3.meta.endpoint_url, self.access_key("--uid", "4003", "--gid", "4003"))
        for expected, s3, grant in [
            ("NotImplemented", self.s3, PUBLIC | {"Permission": "WRITE"}),
            ("NotImplemented", self.s3, PUBLIC | {"Grantee": {"Type": "CanonicalUser", "ID": "4003"}}),
            ("NotImplemented", self.tls, PUBLIC),
            ("AccessDenied", eve, PUBLIC),
        ]:
            acl = usual | {"Grants": [*usual["Grants"], grant]}
            with self.refused(expected):
                s3.put_object_acl(**self.at("a"), AccessControlPolicy=acl)
        self.assertEqual(get(self.s3, "object_acl", self.at("a")), usual)

    @needs_mount
    def test_a_document_keeps_the_modes_that_a_mount_has_set(self) -> None:
        top, at = world().mount / self.bucket, {"Bucket": self.bucket}
        for mode in [0o777, 0o775, 0o750, 0o700]:
            top.chmod(mode)
            shown = get(self.s3, "bucket_acl", at)
            self.s3.put_bucket_acl(**at, AccessControlPolicy=shown)
            self.assertEqual(top.stat().st_mode & 0o777, mode)
        with self.refused("NotImplemented"):
            self.s3.put_bucket_acl(**at, AccessControlPolicy=shown | {"Grants": [*shown["Grants"], PUBLIC]})
