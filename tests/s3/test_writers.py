"""Of racing conditional writers exactly one wins, also while the leader and a gateway are killed."""

import functools
import json
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from botocore.exceptions import BotoCoreError, ClientError
from world import ROUNDS, Case, client, gateway, needs_mount, run, world

from pykit.waiting import until

WRITERS = 16


def contents(turn: int, writer: int) -> bytes:
    """Inline for some writers, in a block for the others."""
    return f"{turn:06} {writer:02}\n".encode() * (3000 if writer % 2 else 3)


def leader() -> str:
    members = json.loads(run("cluster", "members", "--json"))
    return f"meta-{members['leader']}"


@needs_mount
class Race(Case):
    def write(self, turn: int, key: str, condition: dict[str, str], writer: int) -> bool | None:
        """Whether the writer has won; None if it cannot know, because an answer was lost."""
        self.start.wait()
        for attempt in range(100):
            s3 = self.gateways[(writer + attempt) % 3]
            try:
                return bool(s3.put_object(**self.at(key), Body=contents(turn, writer), **condition))
            except ClientError as error:
                if error.response["Error"]["Code"] == "PreconditionFailed":
                    return None if attempt else False
                self.assertEqual(error.response["ResponseMetadata"]["HTTPStatusCode"], 503, error)
            except BotoCoreError:
                time.sleep(0.1)
        self.fail("no gateway answers")

    def link(self, turn: int, key: str) -> bool:
        draft = self.top / f"draft-{turn}"
        draft.write_bytes(contents(turn, WRITERS))
        self.start.wait()
        # The mount has the shortest way, and would always win.
        time.sleep(0.02 * (turn % 10))
        try:
            os.link(draft, self.top / key)
        except FileExistsError:
            return False
        return True

    def read(self, key: str) -> None:
        for _ in range(5):
            for seen in [self.get(key), (self.top / key).read_bytes()]:
                self.assertEqual(seen, contents(int(seen[:6]), int(seen[7:9])))

    def test_exactly_one_wins(self) -> None:
        self.top, (victim, url) = world().mount / self.bucket, gateway()
        for turn in range(ROUNDS):
            self.gateways = [self.s3, self.tls, client(url)]
            key, creates, kills = f"key-{turn // 2}", turn % 2 == 0, turn % 3 == 2
            condition = (
                {"IfNoneMatch": "*"} if creates else {"IfMatch": self.s3.head_object(**self.at(key))["ETag"]}
            )
            pid_file = world().dir / f"{leader()}.pid"
            pid, self.start = pid_file.read_text(), threading.Barrier(WRITERS + 1 + creates, timeout=120)
            with ThreadPoolExecutor(WRITERS + 1) as pool:
                writes = pool.map(functools.partial(self.write, turn, key, condition), range(WRITERS))
                other = pool.submit(self.link, turn, key) if creates else pool.submit(self.read, key)
                self.start.wait()
                if kills:
                    time.sleep(0.01 * (turn % 11))
                    os.kill(int(pid), signal.SIGKILL)
                    victim.kill()
                outcomes = [*writes, bool(other.result())]
            stored = self.get(key)
            winner = int(stored[7:9])
            self.assertEqual([stored, (self.top / key).read_bytes()], [contents(turn, winner)] * 2)
            self.assertIsNot(outcomes.pop(winner), False, f"{winner} was refused, but has written")
            self.assertNotIn(True, outcomes, f"{winner} is not the only winner")
            if kills:
                world().trial.send_signal(signal.SIGUSR1)
                until("the restart", lambda file=pid_file, old=pid: file.read_text() not in ("", old))
                victim, url = gateway()
        run("check")
