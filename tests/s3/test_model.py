"""While leaders are killed, gateways follow S3's rules, and the audit log has each change with its author."""

import json
import signal
import subprocess
import threading
import unittest
import uuid
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from history import Bucket
from model import Model
from own_cluster import OwnCluster
from world import ROUNDS, SEED, needs_mount

from pykit.waiting import until

STEPS_BETWEEN_KILLS = 25
USERS = (4001, 4002)
MOUNTS = {"desk": [], "laptop": ["writeback"]}
S3_USER = 4003


@needs_mount
class Failovers(unittest.TestCase):
    def setUp(self) -> None:
        self.cluster = cluster = OwnCluster(self)
        self.log = cluster.state / "audit.log"
        self.log.touch()
        self.start_log()
        self.catch_up()
        cluster.run("versioning", "allow", "/")
        for name in MOUNTS:
            cluster.run("keys", "client", name)
        self.mounts = {name: cluster.mount(name, *options) for name, options in MOUNTS.items()}
        self.mounts["desk"].chmod(0o777)
        key = cluster.access_key("robot", f"--uid={S3_USER}", f"--gid={S3_USER}", "--bypass-governance")
        self.gateways = [cluster.gateway(key)[1] for _ in range(3)]
        self.gateways[0].create_bucket(Bucket="shared")
        (self.mounts["desk"] / "shared").chmod(0o777)
        self.expected: dict[str, list[tuple[Any, ...]]] = {}

    def start_log(self) -> None:
        self.logger = self.cluster.start("watch", "/", f"--audit-log={self.log}")

    def catch_up(self) -> None:
        """Waits until the log is up to date. It would have a gap if all servers restarted before that."""
        mark = uuid.uuid4().hex

        def has_a_mark() -> bool:
            self.assertTrue(self.logger.pid())
            self.cluster.run("fs", "mkdir", f"/{mark}-{uuid.uuid4().hex}")
            return mark.encode() in self.log.read_bytes()

        until("the audit log", has_a_mark)

    def use_mounts(self, key: str) -> None:
        """One user makes a file, the other renames it, and the first removes it on the other mount."""
        name, (other_key,) = uuid.uuid4().hex, MOUNTS.keys() - {key}
        first, second = USERS if name < "8" else reversed(USERS)
        as_user(first, self.mounts[key], f"echo text >shared/{name} && chmod 600 shared/{name}")
        as_user(second, self.mounts[key], f"mv shared/{name} shared/{name}.moved")
        as_user(first, self.mounts[other_key], f"rm shared/{name}.moved")
        self.expected[f"/shared/{name}"] = [("created", first, key, None), ("changed", first, key, None)]
        self.expected[f"/shared/{name}.moved"] = [
            ("renamed", second, key, None),
            ("removed", first, other_key, None),
        ]

    def use_s3(self) -> None:
        name = f'{uuid.uuid4().hex}\n"a line"'
        Bucket(self.gateways[0], "shared").put(name, b"text")
        Bucket(self.gateways[1], "shared").delete(name)
        self.expected[f"/shared/{name}"] = [(e, S3_USER, "admin", "robot") for e in ["created", "removed"]]

    def change_settings(self) -> None:
        gateway = self.gateways[0]
        rule = {"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 9}}
        gateway.create_bucket(Bucket="settings")
        gateway.put_bucket_tagging(Bucket="settings", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
        gateway.put_bucket_lifecycle_configuration(
            Bucket="settings", LifecycleConfiguration={"Rules": [rule]}
        )
        gateway.delete_bucket_lifecycle(Bucket="settings")
        (self.mounts["desk"] / "settings").chmod(0o711)

    def judge_settings(self, lines: list[Any]) -> None:
        values = [line.get("set", {}) for line in lines if line.get("path") == "/settings"]
        self.assertIn({"tags": {"a": "b"}}, values)
        self.assertIn({"mode": "0711"}, values)
        rules = [value["lifecycle"] for value in values if "lifecycle" in value]
        self.assertIn("<Days>9</Days>", rules[0])
        self.assertEqual(rules[1:], [None])

    def test_answers_follow_the_model_and_the_log_names_each_author(self) -> None:
        print(f"POHMELFS_SEED={SEED}")
        models = [
            Model(self.gateways, "suspended", SEED, takes_locks=False),
            Model(self.gateways, "locked", SEED + 1, takes_locks=True),
        ]
        others = [self.use_s3, *(partial(self.use_mounts, key) for key in MOUNTS)]
        for number in range(max(3, ROUNDS // 2)):
            has_failed_over = threading.Event()
            with ThreadPoolExecutor(len(models) + len(others)) as pool:
                jobs = [pool.submit(repeat, m.step, has_failed_over, STEPS_BETWEEN_KILLS) for m in models]
                jobs += [pool.submit(repeat, step, has_failed_over, 3) for step in others]
                try:
                    self.cluster.kill_leader()
                    if number % 2:
                        self.logger.stop(signal.SIGKILL)
                        self.start_log()
                finally:
                    has_failed_over.set()
            for job in jobs:
                job.result()
            self.catch_up()
        for model in models:
            model.compare_all()
        self.cluster.run("check")
        self.cluster.run("fs", "mkdir", "/scratch")
        self.cluster.run("policy", "set", "/scratch", "--replicas=2")
        self.change_settings()
        self.catch_up()
        self.logger.stop(signal.SIGTERM)
        self.judge([json.loads(line) for line in self.log.read_text().split("\n")[:-1]], models)

    def judge(self, lines: list[Any], models: list[Model]) -> None:
        self.assertEqual([line for line in lines if line["event"] == "gap"], [])
        self.assertIn("admin", [line["key"] for line in lines if line["event"] == "order"])
        orders = [line["detail"] for line in lines if line["event"] == "order"]
        self.assertEqual(sum(order.endswith(' path="/scratch"') for order in orders), 1, orders)
        self.assertTrue(any((line.get("client") or "").startswith("pohmelfs s3 ") for line in lines))
        self.judge_settings(lines)
        found, creators, written = defaultdict(list), {}, set()
        for line in below("shared", lines):
            self.assertTrue(line["time"] and line["host"], line)
            if line["event"] == "created":
                creators[line["inode"]] = author(line)
            # The number of these two events is not promised.
            if line["event"] in ["modified", "written"]:
                self.assertEqual(author(line), creators[line["inode"]], line)
                written.add(line["inode"])
            else:
                found[line["path"]].append((line["event"], *author(line)))
        for path in found.keys() | self.expected.keys():
            self.assertEqual(found[path], self.expected.get(path), path)
        self.assertEqual(written, set(creators))
        for model in models:
            own = below(model.bucket.name, lines)
            self.assertEqual({author(line) for line in own}, {(S3_USER, "admin", "robot")})
            changes = [
                (line["event"], line["path"].split("/", 2)[2], line["version_id"])
                for line in own
                if line["event"] in ["version_added", "marker_added", "version_deleted"]
            ]
            self.assertEqual(changes, model.changes)


def as_user(uid: int, directory: Path, command: str) -> None:
    subprocess.run(["sh", "-c", command], cwd=directory, user=uid, group=uid, extra_groups=[], check=True)


def repeat(step: Callable[[], None], event: threading.Event, count_after: int) -> None:
    while not event.is_set():
        step()
    for _ in range(count_after):
        step()


def below(bucket: str, lines: list[Any]) -> list[Any]:
    return [line for line in lines if (line.get("path") or "").startswith(f"/{bucket}/")]


def author(line: Any) -> tuple[Any, ...]:
    return line["uid"], line["key"], (line.get("s3") or {}).get("access_key")
