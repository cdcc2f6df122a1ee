"""One cluster for all tests: `pohmelfs try --s3`, a gateway with TLS, and a mount."""

import atexit
import contextlib
import functools
import json
import os
import re
import subprocess
import tempfile
import time
import unittest
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError

PROGRAM = os.environ["POHMELFS_BIN"]
ROUNDS = int(os.environ.get("POHMELFS_ROUNDS", "6"))
VERSION_COUNT = int(os.environ.get("POHMELFS_VERSION_COUNT", "60"))
SEED = int(os.environ.get("POHMELFS_SEED", time.time_ns()))
MIB = 1 << 20
for variable in [name for name in os.environ if name.startswith(("AWS_", "POHMELFS_"))]:
    del os.environ[variable]
os.environ.update(AWS_EC2_METADATA_DISABLED="true", AWS_CONFIG_FILE=os.devnull, no_proxy="*")

needs_mount = unittest.skipUnless(os.geteuid() == 0 and Path("/dev/fuse").exists(), "needs root and FUSE")


def run(*words: str) -> str:
    return subprocess.check_output([PROGRAM, *words], text=True, timeout=120)


def start(*words: str) -> subprocess.Popen[str]:
    process = subprocess.Popen([PROGRAM, "--log=warn", *words], stdout=subprocess.PIPE, text=True)
    atexit.register(process.communicate)
    atexit.register(process.terminate)
    return process


def gateway(*flags: str) -> tuple[subprocess.Popen[str], str]:
    process = start("s3", "--listen=127.0.0.1:0", *flags)
    assert process.stdout
    return process, process.stdout.readline().strip()


def client(
    url: str, key: dict[str, str] | None = None, verify: str | None = None, version: str = "s3v4"
) -> Any:
    assert "://127.0.0.1:" in url, url
    config = Config(signature_version=version, retries={"total_max_attempts": 1})
    secrets = {"aws_access_key_id": key["id"], "aws_secret_access_key": key["secret"]} if key else {}
    return boto3.client("s3", "us-east-1", endpoint_url=url, config=config, verify=verify, **secrets)


class World:
    def __init__(self) -> None:
        self.temporary = tempfile.TemporaryDirectory()
        self.dir = Path(self.temporary.name)
        atexit.register(self.temporary.cleanup)
        self.trial = start("try", "--servers=3", "--s3", str(self.dir))
        for line in self.trial.stdout or []:
            os.environ.update(re.findall(r" ([A-Z_]+)=(\S+)", line))
            if line.startswith("Stop it"):
                break
        self.url = os.environ["AWS_ENDPOINT_URL"]
        self.s3 = client(self.url)
        cert, key = str(self.dir / "cert.pem"), str(self.dir / "key.pem")
        make = ["openssl", "req", "-x509", "-nodes", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
        make += ["-subj", "/CN=s3", "-addext", "subjectAltName=IP:127.0.0.1", "-out", cert, "-keyout", key]
        subprocess.run(make, check=True, capture_output=True)
        # Over TLS, boto3 sends chunks, and the checksum in a trailer.
        self.tls = client(gateway("--tls-cert", cert, "--tls-key", key)[1], verify=cert)

    @functools.cached_property
    def mount(self) -> Path:
        run("mount", "-o", "writeback", "--log-file", str(self.dir / "mount.log"), str(self.dir / "mnt"))
        return self.dir / "mnt"


world = functools.cache(World)


class Case(unittest.TestCase):
    """Each test has a bucket of its own."""

    def setUp(self) -> None:
        self.s3, self.tls, self.bucket = world().s3, world().tls, uuid.uuid4().hex
        self.s3.create_bucket(Bucket=self.bucket)

    def at(self, key: str) -> dict[str, str]:
        return {"Bucket": self.bucket, "Key": key}

    def put(self, key: str, body: bytes = b"", **more: Any) -> str:
        return str(self.s3.put_object(**self.at(key), Body=body, **more)["ETag"])

    def get(self, key: str, **more: Any) -> bytes:
        return bytes(self.tls.get_object(**self.at(key), **more)["Body"].read())

    def keys(self, **more: Any) -> list[str]:
        found = []
        for page in self.s3.get_paginator("list_objects_v2").paginate(Bucket=self.bucket, **more):
            found += [entry["Key"] for entry in page.get("Contents", [])]
            found += [entry["Prefix"] for entry in page.get("CommonPrefixes", [])]
        return found

    def access_key(self, *flags: str) -> dict[str, str]:
        return dict(json.loads(run("keys", "s3", "add", uuid.uuid4().hex, "--json", *flags)))

    def copies(self) -> list[str]:
        """Makes a clone of the bucket and a received copy."""
        clone, received, stream = f"{self.bucket}-c", f"{self.bucket}-r", str(world().dir / self.bucket)
        run("snapshot", "create", f"/{self.bucket}", "copied")
        run("fs", "clone", f"/{self.bucket}@copied", f"/{clone}")
        run("send", f"/{self.bucket}@copied", "--to", stream)
        run("receive", f"/{received}", stream)
        return [clone, received]

    @contextlib.contextmanager
    def refused(self, code: str) -> Iterator[None]:
        with self.assertRaises(ClientError) as caught:
            yield
        self.assertEqual(caught.exception.response["Error"]["Code"], code, caught.exception)
