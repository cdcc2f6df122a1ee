"""The stories of `snapshots.rs`; the arguments choose them. The mount a writes back, and b does not."""

import json
import os
import shutil
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Event
from typing import Any

from pykit.waiting import until


def run(words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [os.environ["PROGRAM"], *words.split(" ")], capture_output=True, text=True, check=False
    )


def ask(words: str) -> list[Any]:
    done = run(words + " --json")
    assert done.returncode == 0, done
    return [json.loads(line) for line in done.stdout.splitlines()]


def fails(words: str, why: str) -> None:
    done = run(words)
    assert done.returncode != 0 and why in done.stderr, done


def commit(path: str, journal: str, returned: list[int], stop: Event) -> None:
    with closing(sqlite3.connect(path)) as db:
        db.execute(f"PRAGMA journal_mode={journal}")
        db.execute("PRAGMA wal_autocheckpoint=50")
        db.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, text TEXT UNIQUE)")
        for number in range(1, 100_000):
            with db:
                db.execute("INSERT INTO t VALUES (?, hex(randomblob(50)))", [number])
            returned.append(number)
            if stop.wait(0.01):
                return


def database(path: str, journal: str) -> None:
    """Each snapshot of a busy database opens with all commits that had returned."""
    returned: list[int] = []
    stop = Event()
    Path(path).mkdir()
    with ThreadPoolExecutor() as pool:
        writer = pool.submit(commit, f"{path}/db", journal, returned, stop)
        try:
            until("a commit", lambda: bool(returned))
            for number in range(50):
                wanted = len(returned)
                ask(f"snapshot create /{journal} {number} --strict")
                shutil.copytree(f"b/{journal}/.snapshot/{number}", "copy")
                with closing(sqlite3.connect("copy/db")) as db:
                    assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)], number
                    assert db.execute("SELECT count(*) FROM t WHERE id <= ?", [wanted]).fetchone() == (
                        wanted,
                    )
                shutil.rmtree("copy")
        finally:
            stop.set()
            writer.result()
    print(f"{journal}: 50 snapshots during {len(returned)} commits")


def databases() -> None:
    database("a/wal", "wal")
    database("a/delete", "delete")


def open_files() -> None:
    """Bytes that were neither synced nor closed are in the snapshot, which outlives its directory."""
    Path("a/open/deep").mkdir(parents=True)
    for mount in "ab":
        with Path(f"{mount}/open/deep/{mount}").open("wb", buffering=0) as file:
            # A child that starts now would close its copy of the descriptor, and so flush the file.
            words = f'read -r go; exec "$PROGRAM" snapshot create /open@{mount} --strict'
            with subprocess.Popen(["sh", "-c", words], stdin=subprocess.PIPE) as taker:
                file.write(b"x" * 100_000)
                taker.communicate(b"\n")
            file.write(b"later")
        assert Path(f"b/open/.snapshot/{mount}/deep/{mount}").read_bytes() == b"x" * 100_000
    shutil.rmtree("b/open")
    until("the kept bytes", lambda: ask("snapshot ls /open")[1]["kept_bytes"] >= 200_000)


def scheduled() -> list[str]:
    return [one["name"] for one in ask("snapshot ls /timed") if not one["name"].startswith("daily")]


def schedules() -> None:
    Path("b/timed/below").mkdir(parents=True)
    Path("b/timed/below/file").write_text("old")
    ask("snapshot schedule /timed --daily 3")
    assert len(ask("snapshot schedule /timed --every 1s --keep 2")[0]["periods"]) == 2
    until("a scheduled snapshot", lambda: len(scheduled()) > 0)
    used = scheduled()[-1]
    with Path(f"a/timed/below/.snapshot/{used}/file").open() as file:
        until("a later snapshot", lambda: scheduled()[-1] > used)
        later = scheduled()[-1]
        until("the later snapshot to expire", lambda: later not in scheduled())
        assert used in scheduled() and file.read() == "old"
    until("the used snapshot to expire", lambda: used not in scheduled())
    until(
        "the schedule to rotate",
        lambda: len(found := ask("snapshot ls /timed")) == 3 and found[2]["number"] > found[0]["number"] + 2,
    )
    assert ask("snapshot schedule /timed --off") == []
    daily = "/timed@" + ask("snapshot ls /timed")[0]["name"]
    assert "@daily-" in daily
    fails(f"snapshot rm {daily}", "--force")
    ask(f"snapshot hold {daily}")
    fails(f"snapshot rm --force {daily}", "is held")
    ask(f"snapshot hold {daily} --release")
    fails(f"snapshot create {daily}", "has a snapshot of this name")


def bad_input() -> None:
    Path("b/file").touch()
    before = [snapshot["number"] for snapshot in ask("snapshot ls")]
    for name in ["a/b", "a\nb", "a@b"]:
        fails(f"snapshot create / {name}", "must not contain")
    fails("snapshot create /file x", "not a directory")
    fails("snapshot create /missing x", "no such file")
    fails("snapshot rm /open@a /open@missing", "snapshot ls")
    fails("snapshot rm /open", "DIR@NAME")
    fails("snapshot schedule / --hourly 2000", "at most 1024")
    fails("snapshot schedule / --every 1h", "--keep")
    assert [snapshot["number"] for snapshot in ask("snapshot ls")] == before
    assert ask("check")[0]["snapshots"]["count"] == len(before)


for story in sys.argv[1:]:
    globals()[story]()
