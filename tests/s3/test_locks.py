"""A locked version outlives all that users and admins can do, and bad input changes nothing."""

import errno
import json
import os
import shutil
import signal
import unittest
from pathlib import Path

from history import BYPASS, DENIED, Bucket, VersionsCase, after, by_default, locked, retention
from own_cluster import DISK_MIB, OwnCluster
from world import MIB, PROGRAM, client, needs_mount, run

from pykit.processes import attempt
from pykit.waiting import eventually, until

ARGUMENT, REQUEST, XML = "400 InvalidArgument", "400 InvalidRequest", "400 MalformedXML"
PERIOD, STATE = "400 InvalidRetentionPeriod", "409 InvalidBucketState"
CONFIGURE, RETAIN, HOLD = "put_object_lock_configuration", "put_object_retention", "put_object_legal_hold"
SUSPENDED = {"VersioningConfiguration": {"Status": "Suspended"}}


class Locks(VersionsCase):
    def setUp(self) -> None:
        super().setUp()
        self.vault = self.create("vault", ObjectLockEnabledForBucket=True)

    def test_bad_input_gets_the_error_of_s3_and_changes_nothing(self) -> None:
        vault, default, a = self.vault, by_default("COMPLIANCE", Days=2), {"Key": "a"}
        vault.call(CONFIGURE, **default)
        vault.put("a", b"a")
        of_another_key = vault.put("b") | a
        before = vault.state()
        for expected, call, arguments in [
            (XML, CONFIGURE, by_default("GOVERNANCE", Days=1, Years=1)),
            (XML, CONFIGURE, by_default("GOVERNANCE")),
            (XML, CONFIGURE, by_default("FOREVER", Days=1)),
            (PERIOD, CONFIGURE, by_default("GOVERNANCE", Days=0)),
            (PERIOD, CONFIGURE, by_default("GOVERNANCE", Years=-1)),
            (PERIOD, CONFIGURE, by_default("COMPLIANCE", Years=50)),
            (PERIOD, RETAIN, a | retention("COMPLIANCE", days=50 * 365)),
            (PERIOD, "put_object", a | locked("COMPLIANCE", days=50 * 365)),
            (ARGUMENT, RETAIN, a | retention("COMPLIANCE", days=-1)),
            (XML, RETAIN, a | retention("FOREVER", days=3)),
            (DENIED, RETAIN, a | retention("COMPLIANCE", days=1)),
            (XML, HOLD, a | {"LegalHold": {"Status": "MAYBE"}}),
            (ARGUMENT, "put_object", a | locked("COMPLIANCE", days=-1)),
            (ARGUMENT, "put_object", a | locked("FOREVER", days=1)),
            (ARGUMENT, "put_object", a | {"ObjectLockMode": "COMPLIANCE"}),
            (ARGUMENT, "create_multipart_upload", a | locked("COMPLIANCE", days=-1)),
            (ARGUMENT, "get_object", a | {"VersionId": "no id"}),
            (ARGUMENT, "delete_object", a | {"VersionId": "no id"}),
            (ARGUMENT, "delete_object", a | {"VersionId": ""}),
            (ARGUMENT, "list_object_versions", {"KeyMarker": "a", "VersionIdMarker": "no id"}),
            ("404 NoSuchVersion", "get_object", of_another_key),
            (STATE, "put_bucket_versioning", SUSPENDED),
        ]:
            with self.subTest(call=call, **arguments):
                self.assertEqual(vault.outcome(call, **arguments), expected)
        self.assertEqual(vault.state(), before)
        self.assertEqual(vault.call("get_bucket_versioning")["Status"], "Enabled")
        self.assertLessEqual(default.items(), vault.call("get_object_lock_configuration").items())

    def test_a_bucket_without_lock_takes_no_retention(self) -> None:
        for bucket in [self.create("plain"), self.versioned()]:
            bucket.put("a", b"a")
            before = bucket.state()
            for call, arguments in [
                (RETAIN, retention("GOVERNANCE", days=1)),
                (HOLD, {"LegalHold": {"Status": "ON"}}),
                ("put_object", locked("GOVERNANCE", days=1)),
                ("create_multipart_upload", locked("GOVERNANCE", days=1)),
            ]:
                with self.subTest(bucket=bucket.name, call=call):
                    self.assertEqual(bucket.outcome(call, Key="a", **arguments), REQUEST)
            self.assertEqual(bucket.state(), before)

    def test_a_bypass_needs_the_flag_and_the_header_and_no_hold(self) -> None:
        key = self.access_key("--path", self.top, "--bypass-governance")
        officer = Bucket(client(self.url, key), "vault")
        version = self.vault.put("a", **locked("GOVERNANCE", days=1))
        self.assertEqual(self.vault.outcome("delete_object", **version, **BYPASS), DENIED)
        self.assertEqual(officer.outcome("delete_object", **version), DENIED)
        for status, expected in [("ON", DENIED), ("OFF", "ok")]:
            self.vault.call(HOLD, **version, LegalHold={"Status": status})
            self.assertEqual(officer.outcome("delete_object", **version, **BYPASS), expected)
        self.assertEqual(self.vault.state(), [])

    def test_a_key_that_keeps_locks_adds_protection_and_weakens_none(self) -> None:
        s3 = client(self.url, self.access_key("--path", self.top, "--keep-locks"))
        keeper = Bucket(s3, "vault")
        keeper.call(CONFIGURE, **by_default("GOVERNANCE", Days=1))
        self.assertEqual(keeper.outcome("delete_bucket"), DENIED)
        keeper.call(CONFIGURE, **by_default("GOVERNANCE", Days=2))
        keeper.upload("c", b"x", **locked("GOVERNANCE", days=2))
        version = keeper.put("a", **locked("GOVERNANCE", days=2))
        keeper.call(RETAIN, **version, **retention("GOVERNANCE", days=3))
        for status in ["OFF", "ON"]:
            keeper.call(HOLD, **version, LegalHold={"Status": status})
        before = keeper.state()
        shorter = {"Key": "b"} | locked("GOVERNANCE", days=1)
        for call, arguments in [
            (HOLD, version | {"LegalHold": {"Status": "OFF"}}),
            (RETAIN, version | retention("GOVERNANCE", days=1) | BYPASS),
            (CONFIGURE, by_default("GOVERNANCE", Days=1)),
            (CONFIGURE, {"ObjectLockConfiguration": {"ObjectLockEnabled": "Enabled"}}),
            ("put_object", shorter),
            ("create_multipart_upload", shorter),
            ("copy_object", shorter | {"CopySource": "vault/a"}),
        ]:
            with self.subTest(call=call, **arguments):
                self.assertEqual(keeper.outcome(call, **arguments), DENIED)
        with self.assertRaisesRegex(Exception, r"GOVERNANCE mode until 2\S+Z, and a legal hold"):
            keeper.call("delete_object", **version)
        self.assertEqual(keeper.state(), before)
        unlocked = Bucket(s3, self.versioned().name)
        self.assertEqual(unlocked.outcome("put_bucket_versioning", **SUSPENDED), DENIED)
        unlocked.call("delete_object", **unlocked.put("a"))

    def test_an_upload_that_a_keeper_completes_has_at_least_the_default_of_that_moment(self) -> None:
        keeper = Bucket(client(self.url, self.access_key("--path", self.top, "--keep-locks")), "vault")
        keeper.call(CONFIGURE, **by_default("GOVERNANCE", Days=1))
        lock = locked("GOVERNANCE", days=1)
        uploads = {key: keeper.begin(key, b"x", **lock) for key in ["kept", "ordinary", "weaker"]}
        keeper.call(CONFIGURE, **by_default("GOVERNANCE", Days=2))
        least = after(days=2)
        keeper.call("complete_multipart_upload", **uploads["kept"])
        self.assertGreaterEqual(keeper.call("head_object", Key="kept")["ObjectLockRetainUntilDate"], least)
        self.vault.call("complete_multipart_upload", **uploads["ordinary"])
        self.assertLessEqual(lock.items(), self.vault.call("head_object", Key="ordinary").items())
        keeper.call(CONFIGURE, **by_default("COMPLIANCE", Days=2))
        self.assertEqual(keeper.outcome("complete_multipart_upload", **uploads["weaker"]), DENIED)

    def test_the_key_of_a_client_changes_neither_the_owner_nor_the_mode_of_a_bucket(self) -> None:
        name, path = self.top[1:], f"{self.top}/vault"
        run("keys", "client", name)
        key = Path(os.environ["POHMELFS_KEY"]).with_name(f"{name}.key")
        before = run("fs", "stat", path)
        for change in [["chown", "4001"], ["chmod", "777"]]:
            ended = attempt(PROGRAM, "--key", key, "versioning", *change, path)
            self.assertIn("use an admin's key", ended.stderr)
        self.assertEqual(run("fs", "stat", path), before)

    def test_an_admin_gives_a_bucket_with_its_history_to_another_user(self) -> None:
        versions = [self.vault.put("d/a"), self.vault.put("d/a")]
        heir = Bucket(client(self.url, self.access_key("--path", self.top, "--uid=4001")), "vault")
        run("versioning", "chmod", "700", f"{self.top}/vault")
        self.assertEqual(heir.outcome("get_object", Key="d/a"), DENIED)
        run("versioning", "chown", "4001:4001", f"{self.top}/vault")
        heir.call(CONFIGURE, **by_default("GOVERNANCE", Days=1))
        for version in [*versions, heir.put("d/b")]:
            self.assertEqual(heir.outcome(HOLD, **version, LegalHold={"Status": "ON"}), "ok")

    def test_a_retention_ends_but_not_before_its_date(self) -> None:
        lock = locked("COMPLIANCE", seconds=4)
        version = self.vault.put("a", **lock)
        until("the end of the lock", lambda: self.vault.outcome("delete_object", **version) == "ok")
        self.assertGreaterEqual(after(), lock["ObjectLockRetainUntilDate"])
        self.vault.call("delete_bucket")


@needs_mount
class Compliance(unittest.TestCase):
    """The bucket is /top/vault. Its keys below `kept/` are locked for 30 days."""

    def setUp(self) -> None:
        self.cluster = cluster = OwnCluster(self, small_disks=True)
        cluster.run("fs", "mkdir", "/source")
        cluster.run("fs", "mkdir", "/source/vault")
        for name, more in [("first", []), ("second", ["--since=first"])]:
            cluster.run("snapshot", "create", "/source", name)
            cluster.run("send", f"/source@{name}", *more, "--to", f"{cluster.state}/{name}")
            cluster.run("fs", "rm", "-rf", "/source/vault")
        cluster.run("receive", "/top", f"{cluster.state}/first")
        cluster.run("trash", "set", "/", "--keep=1d")
        cluster.run("versioning", "allow", "/top")
        self.key = cluster.access_key("root", "--path=/top", "--bypass-governance")
        self.start_gateway()
        vault, lock = self.vault, locked("COMPLIANCE", days=30)
        self.versions = [vault.put("kept/a", b"older than versioning")]
        vault.set_versioning("Enabled")
        vault.call(CONFIGURE, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
        vault.call(RETAIN, **self.versions[0], **retention("COMPLIANCE", days=30))
        for key in ["kept/a", "kept/deleted"]:
            self.versions += [put(key, os.urandom(200_000), **lock) for put in [vault.upload, vault.put]]
        vault.delete("kept/deleted")
        self.before = vault.state("kept/")
        self.assertEqual(len(self.before), len(self.versions) + 1)

    def start_gateway(self) -> None:
        self.gateway, s3 = self.cluster.gateway(self.key, "--lifecycle-day=1s")
        self.vault = Bucket(s3, "vault")

    def test_each_version_reads_back_after_all_attempts(self) -> None:
        for step in [
            self.restore_a_dump,
            self.use_s3,
            self.use_a_mount,
            self.use_the_admin_key,
            self.write_off_lost_versions,
            self.lower_the_redundancy,
            self.expire_by_a_rule,
            self.fill_the_disks,
            self.move_the_clock,
            self.correct_the_clock,
        ]:
            with self.subTest(step.__name__):
                step()
                for version in self.versions:
                    self.assertEqual(self.vault.outcome("delete_object", **version, **BYPASS), DENIED)
                self.assertEqual(self.vault.state("kept/"), self.before)
        # A new gateway has nothing in its caches.
        self.start_gateway()
        self.assertEqual(self.vault.state("kept/"), self.before)
        self.assertEqual(self.replica_counts("/top/vault/kept/a"), {3})
        eventually(lambda: self.cluster.run("check", "--deep"))

    def restore_a_dump(self) -> None:
        self.gateway.stop(signal.SIGTERM)
        self.cluster.dump_and_restore()
        self.start_gateway()

    def use_s3(self) -> None:
        vault = self.vault
        for version in self.versions:
            for less in [
                retention("COMPLIANCE", days=1),
                retention("GOVERNANCE", days=99),
                {"Retention": {}},
            ]:
                self.assertEqual(vault.outcome(RETAIN, **version, **less, **BYPASS), DENIED, less)
        errors = vault.call("delete_objects", Delete={"Objects": self.versions}, **BYPASS)["Errors"]
        self.assertEqual([error["Code"] for error in errors], ["AccessDenied"] * len(self.versions))
        self.assertEqual(vault.outcome("put_bucket_versioning", **SUSPENDED), STATE)
        self.assertEqual(vault.outcome("delete_bucket"), "409 BucketNotEmpty")
        # These access keys see the same file in a bucket that has no versions.
        for path, name, key in [("/", "top", "vault/kept/a"), ("/top/vault", "kept", "a")]:
            s3 = client(vault.s3.meta.endpoint_url, self.cluster.access_key(name, "--path", path))
            for call in ["put_object", "delete_object"]:
                self.assertEqual(Bucket(s3, name).outcome(call, Key=key), DENIED)

    def use_a_mount(self) -> None:
        for options in [[], ["writeback"]]:
            root = self.cluster.mount("admin", *options)
            self.change_files(root)
            shutil.rmtree(root / "top", ignore_errors=True)
            (root / "top").rename(root / "moved")
            shutil.rmtree(root / "moved", ignore_errors=True)
            (root / "moved").rename(root / "top")

    def change_files(self, root: Path) -> None:
        file, other = root / "top/vault/kept/a", root / "other"
        other.write_text("other")
        for call, *arguments in [
            (os.open, file, os.O_WRONLY),
            (os.open, file, os.O_RDONLY | os.O_TRUNC),
            (os.truncate, file, 0),
            (os.unlink, file),
            (os.rename, file, root / "away"),
            (os.rename, file.parent, root / "away"),
            (os.rename, root / "top/vault", root / "away"),
            (os.rename, other, file),
            (os.link, file, root / "link"),
            (os.mkdir, file.with_name("deleted")),
            (os.chmod, file, 0),
            (os.chown, file, 4001, 4001),
            (os.utime, file, (0, 0)),
            (os.setxattr, file, "user.a", b"a"),
        ]:
            with self.subTest(call=call.__name__, arguments=arguments):
                with self.assertRaises(OSError) as caught:
                    call(*arguments)
                self.assertEqual(caught.exception.errno, errno.EROFS)

    def use_the_admin_key(self) -> None:
        for order in [
            "fs rm /top/vault/kept/a",
            "fs rm -r /top",
            "fs mv /top/vault/kept /away",
            f"fs put {self.cluster.state}/first /top/vault/kept/a",
            "fs clone /source /top/vault/kept/deleted",
            "snapshot rollback /top@first",
            "snapshot rollback /top/vault@first",
            f"receive --force /top {self.cluster.state}/second",
            "versioning end /top/vault",
        ]:
            with self.subTest(order):
                ended = self.cluster.attempt(order)
                self.assertEqual(ended.returncode, 1, ended)
                self.assertRegex(ended.stderr, "version|lock")
        for order in ["versioning forbid /top", "versioning limit 1d", "trash empty /"]:
            self.assertIn(self.cluster.attempt(order).returncode, [0, 1], order)
        self.cluster.run("versioning", "limit", "10y")

    def write_off_lost_versions(self) -> None:
        """The lost versions lie on top of intact ones."""
        cluster, vault, body = self.cluster, self.vault, os.urandom(200_000)
        lost = [vault.put(key, body, **locked("COMPLIANCE", days=30)) for key in ["kept/a", "kept/deleted"]]
        until("all replicas", lambda: cluster.attempt("check").returncode == 0)
        cluster.damage(body[:32])
        self.assertEqual(cluster.attempt("check", "--deep").returncode, 1)
        order, listed = ["versioning", "write-off", "/top/vault", "--json"], vault.listed()
        as_server = [*order, "--key", cluster.key("127.0.0.1")]
        found = json.loads(cluster.run(*as_server))["versions"]
        self.assertEqual([entry["version_id"] for entry in found], [entry["VersionId"] for entry in lost])
        self.assertIn("only a server's key", cluster.attempt(*order, "--yes").stderr)
        self.assertIn("is not down", cluster.attempt(*as_server, "--yes", "--gone=101").stderr)
        vault.call(HOLD, **lost[-1], LegalHold={"Status": "ON"})
        self.assertIn("legal hold", cluster.attempt(*as_server, "--yes").stderr)
        vault.call(HOLD, **lost[-1], LegalHold={"Status": "OFF"})
        self.assertEqual(vault.listed(), listed)
        self.assertEqual(json.loads(cluster.run(*as_server, "--yes"))["versions"], found)
        until("the end of the lost blocks", lambda: cluster.attempt("check", "--deep").returncode == 0)

    def lower_the_redundancy(self) -> None:
        for order in ["policy set --replicas=1", "cluster remove data-1 --no-wait", "cluster remove meta-3"]:
            self.assertEqual(self.cluster.attempt(order).returncode, 1, order)
        for order in ["workers pause repair", "workers pause catch_up", "keys revoke 127.0.0.1"]:
            self.assertIn("are locked", self.cluster.attempt(order).stderr, order)
        self.cluster.run("keys", "client", "stolen")
        self.cluster.run("keys", "revoke", "stolen")
        self.cluster.run("fs", "put", f"{self.cluster.state}/clock.so", "/top/witness")
        self.cluster.run("policy", "set", "/top", "--replicas=1")
        until("the conversion of an ordinary file", lambda: self.replica_counts("/top/witness") == {1})
        self.assertEqual(self.replica_counts("/top/vault/kept/a"), {3})

    def replica_counts(self, path: str) -> set[int]:
        extents = json.loads(self.cluster.run("locate", "--json", path))["extents"]
        return {len(extent["replicas"]) for extent in extents}

    def expire_by_a_rule(self) -> None:
        """The rule meets the locked keys before the witness, and stays for the later steps."""
        self.vault.put("kept/witness")
        marker = self.vault.delete("kept/witness")
        self.vault.set_rule(Filter={"Prefix": "kept/"}, NoncurrentVersionExpiration={"NoncurrentDays": 1})
        until("the unlocked version", lambda: not self.vault.listed(Prefix="kept/witness"))
        self.vault.call("delete_object", **marker)

    def fill_the_disks(self) -> None:
        count, body = 0, os.urandom(4 * MIB)
        while (result := self.vault.outcome("put_object", Key="unlocked", Body=body)) == "ok":
            count += 1
            self.assertLess(count, DISK_MIB, "old versions are purged for space")
        self.assertEqual(result, "507 InsufficientStorage")
        self.assertEqual([entry["Body"] for entry in self.vault.state("unlocked")], [hash(body)] * count)

    def move_the_clock(self) -> None:
        self.cluster.shift_clock(self.cluster.leader(), days=365)
        self.vault.call(CONFIGURE, **by_default("COMPLIANCE", Days=2))
        self.versions += [self.vault.put("late", **locked("COMPLIANCE", days=1)), self.vault.put("late")]
        date = self.vault.call("get_object_retention", Key="late")["Retention"]["RetainUntilDate"]
        self.assertTrue(after(days=1) < date < after(days=3), date)

    def correct_the_clock(self) -> None:
        """The time of commands stays a year ahead."""
        self.cluster.shift_clock(self.cluster.leader(), days=0)
        self.vault.put("late")
        entries = [*self.vault.listed(Prefix="late"), self.vault.call("head_object", Key="late")]
        for entry in entries + self.vault.call("list_objects_v2", Prefix="late")["Contents"]:
            self.assertTrue(after(days=-1) < entry["LastModified"] < after(days=1), entry)
        self.assertEqual(self.vault.listed(Prefix="late", MaxKeys=1), self.vault.listed(Prefix="late"))
