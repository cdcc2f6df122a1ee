"""An admin sees what each access key does, and limits one without slowing the others."""

import json
import uuid
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any

from world import MIB, Case, client, run, world

from pykit.waiting import STEP_PATIENCE, until


class Consumers(Case):
    def setUp(self) -> None:
        super().setUp()
        self.name = uuid.uuid4().hex
        self.user = client(world().url, json.loads(run("keys", "s3", "add", self.name, "--json")))
        self.put("long", bytes(MIB))

    def upload(self) -> None:
        self.user.put_object(**self.at("new"), Body=bytes(MIB))

    def download(self) -> None:
        self.assertEqual(len(self.user.get_object(**self.at("long"))["Body"].read()), MIB)

    def test_top_names_an_access_key_with_its_calls_and_bytes(self) -> None:
        def is_shown() -> bool:
            self.upload()
            self.download()
            rows = json.loads(run("top", "-n", "1", "--json")).get("consumers", [])
            own = [row for row in rows if row.get("access_key") == self.name]
            return any(row["calls"] and row["read_bytes"] and row["write_bytes"] for row in own)

        until("the row of the access key", is_shown)

    def test_a_limit_holds_both_directions_of_one_access_key_until_it_is_lifted(self) -> None:
        transfers: list[Future[Any]] = []

        def both_wait() -> bool:
            # The gateway learns of the limit a moment later.
            transfers.extend(pool.submit(transfer) for transfer in [self.upload, self.download])
            return not wait(transfers[-2:], timeout=1).done

        with ThreadPoolExecutor(16) as pool:
            run("keys", "s3", "limit", self.name, "--bytes", "1K")
            try:
                until("the limit", both_wait, patience=30)
                self.put("other", bytes(MIB))
                self.assertEqual(len(self.s3.get_object(**self.at("other"))["Body"].read()), MIB)
                self.assertFalse(any(transfer.done() for transfer in transfers[-2:]))
            finally:
                run("keys", "s3", "limit", self.name, "--lift")
            for transfer in transfers:
                transfer.result(STEP_PATIENCE)
