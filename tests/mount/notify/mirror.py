"""The stories of mirror.rs: the mount `there` changes a tree, and lsyncd mirrors it from `here`."""

import json
import os
import random
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from pykit.waiting import STEP_PATIENCE, Failure, eventually, until

THERE, HERE, MIRROR = Path("there"), Path("here"), Path("mirror")
DICE = random.Random(sys.argv[2])
USER = 2000
# Few names, so that a name is often used again, also for another kind, before the event of its end.
NAMES = "abcdef"
DEPTH_MAX = 4
# A later change may hide a lost event, so the trees are compared after each round.
ROUND_SECS = 15
RECENT: deque[Path] = deque([Path()], maxlen=4)


def contents(top: Path) -> set[tuple[str, int, str]]:
    found = set()
    for directory, dirs, files in os.walk(top):
        for path in (Path(directory, name) for name in dirs + files):
            # rsync may be at work.
            with suppress(*([OSError] if top == MIRROR else [])):
                text = os.readlink(path) if path.is_symlink() else "" if path.is_dir() else path.read_text()
                found.add((str(path.relative_to(top)), path.lstat().st_mode, text))
    return found


def compare() -> None:
    source = contents(THERE)

    def expect_equal() -> None:
        if differing := sorted(source ^ contents(MIRROR)):
            found = [("missing" if one in source else "extra", one) for one in differing]
            raise Failure(f"{found}\n{Path('here.log').read_text()}")

    eventually(expect_equal, STEP_PATIENCE)
    print(f"the mirror has all {len(source)} names", file=sys.stderr)


def write_everywhere() -> None:
    """Shows that lsyncd still watches each directory."""
    for directory, _, _ in os.walk(THERE):
        Path(directory, "probe").write_text(str(time.time_ns()))
    compare()


@contextmanager
def lsyncd(user: int = 0) -> Iterator[None]:
    os.chmod(".", 0o755)
    MIRROR.mkdir()
    os.chown(MIRROR, user, user)
    # Without checksums, rsync takes two files of one size and one second for equal.
    Path("lsyncd.conf").write_text(
        f"""sync {{ default.rsync, source = "{HERE.absolute()}", target = "{MIRROR.absolute()}", delay = 1,
        rsync = {{ perms = true, checksum = true }} }}"""
    )
    words = ["lsyncd", "-nodaemon", "-log", "Inotify", "lsyncd.conf"]
    with (
        open("lsyncd.log", "w") as log,
        subprocess.Popen(
            words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, user=user, group=user
        ) as process,
    ):
        try:
            write_everywhere()
            yield
            write_everywhere()
        finally:
            process.kill()


def random_path() -> Path:
    path = THERE / DICE.choice(NAMES)
    while path.is_dir() and len(path.parts) <= DEPTH_MAX and DICE.random() < 0.85:
        path /= DICE.choice(NAMES)
    return path


def remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def change() -> None:
    path, other, text = random_path(), random_path(), str(DICE.randrange(10**6))
    step = DICE.choice(
        ["mkdir"] * 3 + ["write"] * 3 + ["rename"] * 2 + ["link", "symlink", "chmod", "remove"]
    )
    are_apart = not (path.is_relative_to(other) or other.is_relative_to(path))
    if step == "mkdir":
        remove(path)
        path.mkdir()
        path /= DICE.choice(NAMES)
        path.write_text(text)
    elif step == "write":
        if not path.is_file():
            remove(path)
        with path.open(DICE.choice("wa")) as file:
            file.write(text)
    elif step == "rename" and are_apart and other.exists():
        if path.is_dir() or other.is_dir():
            remove(path)
        other.rename(path)
    elif step == "link" and are_apart and other.is_file():
        remove(path)
        os.link(other, path)
    elif step == "symlink" and not path.is_dir():
        remove(path)
        path.symlink_to(text)
    elif step == "chmod" and path.exists():
        path.chmod(DICE.choice([0o700, 0o750, 0o755]))
    elif step == "remove":
        remove(path)
    RECENT.append(path.relative_to(THERE))


@contextmanager
def readers() -> Iterator[None]:
    """Open the newest names before their events, and keep them open for a while."""
    stop = threading.Event()

    def read(pause: float) -> None:
        held: deque[int] = deque()
        while not stop.wait(pause):
            with suppress(OSError):
                path = HERE / RECENT.pop() if RECENT else None
                if path:
                    held.append(os.open(path, os.O_RDONLY))
                    os.listdir(path.parent)
                    os.read(held[-1], 100)
            if len(held) > 16:
                os.close(held.popleft())
        for descriptor in held:
            os.close(descriptor)

    with ThreadPoolExecutor() as pool:
        reading = [pool.submit(read, pause) for pause in (0.01, 0.03)]
        try:
            yield
        finally:
            stop.set()
        for reader in reading:
            reader.result()


def change_for(secs: float) -> None:
    end = time.monotonic() + secs
    while time.monotonic() < end:
        for _ in range(DICE.randint(1, 6)):
            change()
        time.sleep(0.3)


def failovers() -> None:
    secs = int(os.environ.get("POHMELFS_MIRROR_SECS", "6"))
    with lsyncd(), readers():
        for left in range(secs, 0, -ROUND_SECS):
            change_for(min(left, ROUND_SECS) / 2)
            print("kill the leader", flush=True)
            change_for(min(left, ROUND_SECS) / 2)
            input()
            compare()
            write_everywhere()


def gap() -> None:
    for _ in range(40):
        change()
    for name in ["gone", "kept/gone", "moved/inside", "replaced/old"]:
        (THERE / name).parent.mkdir(exist_ok=True)
        (THERE / name).write_text("old")
    with lsyncd(), readers():
        mount = json.loads(subprocess.check_output([os.environ["P"], "stats", "--json", HERE]))["pid"]
        os.kill(mount, signal.SIGSTOP)
        try:
            for _ in range(40):
                change()
            for name in ["gone", "kept/gone", "replaced"]:
                remove(THERE / name)
            (THERE / "replaced").mkdir()
            (THERE / "moved").rename(THERE / "kept/moved")
            # Not in a child process, which would close the readers' files on the stopped mount.
            os.fsync(os.open(THERE, os.O_RDONLY))
            # The only server forgets its events. After a crash, it would derive them from its log again.
            print("restart all", flush=True)
            input()
        finally:
            os.kill(mount, signal.SIGCONT)
        compare()
    assert "a gap" in Path("here.log").read_text()


def private() -> None:
    for name in ["own/gone", "closed/gone", "listed/gone"]:
        (THERE / name).mkdir(parents=True)
    os.chown(THERE / "own", USER, USER)
    for name in ["own", "listed"]:
        (THERE / name).chmod(0o700)
    subprocess.run(["setfacl", "-m", f"u:{USER}:rx", THERE / "listed"], check=True)
    with lsyncd(USER):
        (THERE / "closed").chmod(0o700)
        (THERE / "filled").mkdir(0o700)
        for name in ["own", "closed", "listed", "filled"]:
            remove(THERE / name / "gone")
            (THERE / name / "new").mkdir()
        until("the new name in the mirror", (MIRROR / "own/new").exists)
        for name in ["closed", "filled"]:
            (THERE / name).chmod(0o755)
        compare()


os.umask(0o022)
globals()[sys.argv[1]]()
