"""The stories of replace.rs. They run in a mount namespace, in a directory that has `m` and `n`."""

import fcntl
import json
import mmap
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from pykit.waiting import until

PROGRAM = os.environ["P"]
children: list[subprocess.Popen[bytes]] = []


def start(*words: str, **more: Any) -> subprocess.Popen[bytes]:
    children.append(subprocess.Popen(words, **more))
    return children[-1]


def pohmelfs(*words: str) -> str:
    return subprocess.check_output([PROGRAM, *words], text=True, timeout=120)


def refusal(*words: str) -> str:
    done = subprocess.run([PROGRAM, *words], text=True, capture_output=True, timeout=120, check=False)
    assert done.returncode != 0, done
    return done.stderr


def stats(directory: str = "m") -> Any:
    return json.loads(pohmelfs("stats", "--json", directory))


def is_free(path: str, lock: Callable[[int, int], object]) -> bool:
    with open(path, "r+b") as file:
        try:
            lock(file.fileno(), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
    return True


def churn(stop: threading.Event) -> int:
    """Makes calls that fail or show if they take effect twice, or not at all."""
    count = 0
    with open("m/appended", "ab", buffering=0) as appended:
        while not stop.wait(0.02):
            os.mkdir("m/work/made")
            Path("m/work/made/a").write_text(str(count) * 5000)
            os.rename("m/work/made/a", "m/work/b")
            os.rmdir("m/work/made")
            assert Path("m/work/b").read_text() == str(count) * 5000
            fcntl.flock(appended, fcntl.LOCK_EX | fcntl.LOCK_NB)
            appended.write(b".")
            fcntl.flock(appended, fcntl.LOCK_UN)
            count += 1
    return count


def verify(stop: threading.Event) -> None:
    job = "--name=v --directory=m --numjobs=2 --size=2m --bsrange=4k-256k --rw=randwrite --verify=crc32c"
    while not stop.is_set():
        subprocess.run(["fio", *job.split(), "--verify_fatal=1", "--rate=2m", "--randrepeat=0"], check=True)


def replace_under_load() -> None:
    stop, before = threading.Event(), stats()
    with ThreadPoolExecutor() as pool:
        churned, verified = pool.submit(churn, stop), pool.submit(verify, stop)
        try:
            until("the first file of fio", lambda: os.path.exists("m/v.1.0") or verified.done())
            usual = 4 if "POHMELFS_FULL" in os.environ else 2
            for _ in range(int(os.environ.get("POHMELFS_REPLACEMENTS", usual))):
                pohmelfs("mount", "--replace", "m")
                after = stats()
                assert after["pid"] != before["pid"] and after["session"] == before["session"]
                assert all(
                    after["settings"][key] == before["settings"][key] for key in ["transport", "writeback"]
                )
                assert not is_free("n/flock", fcntl.flock) and not is_free("n/record", fcntl.lockf)
                before = after
        finally:
            stop.set()
        verified.result()
        assert churned.result() == os.path.getsize("n/appended") > 0


def load(options: str) -> None:
    pohmelfs("mount", "-o", f"log=log,{options}", "m")
    pohmelfs("mount", "-o", "log=other,separate", "n")
    os.mkdir("m/work")
    os.mkdir("m/list")
    names = [f"{n:0250}" for n in range(150)]
    for name in names:
        os.mknod(f"m/list/{name}")
    listing = os.scandir("m/list")
    first = next(listing).name
    flock, record, orphan, mapped, unsynced = (
        os.open(f"m/{name}", os.O_RDWR | os.O_CREAT)
        for name in ["flock", "record", "orphan", "map", "unsynced"]
    )
    fcntl.flock(flock, fcntl.LOCK_EX)
    fcntl.lockf(record, fcntl.LOCK_EX)
    os.write(orphan, b"o" * 100_000)
    os.unlink("n/orphan")
    os.ftruncate(mapped, 4096)
    pages = mmap.mmap(mapped, 4096)
    waiter = start("flock", "../flock", "touch", "granted", cwd="m/work")
    impatient = start("flock", "m/flock", "false")
    until("two calls in flight", lambda: stats()["in_flight"] >= 2)
    pages[:5] = b"dirty"
    os.write(unsynced, b"before")

    replace_under_load()

    assert sorted([first, *(entry.name for entry in listing)]) == names
    assert os.pread(orphan, 200_000, 0) == b"o" * 100_000
    os.write(unsynced, b" after")
    assert Path("n/unsynced").read_text() == "before after"
    pages.flush()
    assert Path("n/map").read_bytes()[:5] == b"dirty"
    assert waiter.poll() is None and impatient.poll() is None
    impatient.terminate()
    assert impatient.wait(60) == -signal.SIGTERM
    pages.close()
    for descriptor in [flock, record, orphan, mapped, unsynced]:
        os.close(descriptor)
    assert waiter.wait(60) == 0 and os.path.exists("n/work/granted")
    assert is_free("n/record", fcntl.lockf)
    until("all files to close", lambda: stats()["open_files"] == 0)
    pohmelfs("umount", "m")
    assert "ERROR" not in Path("log").read_text()


def frame(message: object) -> bytes:
    text = json.dumps({"Ok": message}).encode()
    return len(text).to_bytes(4, "big") + text


def replace_by(code: str) -> str:
    """Asks as `--replace` does, but names a program of this test."""
    successor = Path("successor").absolute()
    successor.write_text(f"#!{sys.executable}\nimport os\n{code}\n")
    successor.chmod(0o755)
    with socket.socket(socket.AF_UNIX) as link:
        link.connect(f"/run/pohmelfs/0-{os.minor(os.stat('m').st_dev)}.replace")
        link.sendall(frame({"Unix": list(bytes(successor))}))
        return str(json.loads(link.makefile("rb").read()[4:])["Err"])


def failures() -> None:
    assert "not a mount" in refusal("mount", "--replace", "m")
    foreground = start(PROGRAM, "mount", "--foreground", "--log-file=log", "m")
    until("the mount m", lambda: os.path.ismount("m"))
    joined = start(PROGRAM, "mount", "--foreground", "n")
    until("the mount n", lambda: os.path.ismount("n"))
    assert "cannot be used with" in refusal("mount", "--replace", "-o", "ro", "m")
    with open("m/file", "wb", buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        waiter = start("flock", "m/file", "true")
        late = f"os.write(0, {frame([1]) + frame(None)!r})\n"
        late += "while b'next_request' not in os.read(0, 1 << 20): pass"
        for code, reason in [
            ("", "has ended"),
            (f"os.write(0, {frame([0])!r})", "too far apart"),
            (late, "has ended"),
        ]:
            said = replace_by(code)
            assert reason in said and "goes on" in said, said
            file.write(b".")
            assert stats()["pid"] == foreground.pid and waiter.poll() is None
        os.rename("log", "moved")
        os.mkdir("log")
        assert "cannot write the log" in refusal("mount", "--replace", "m")
        os.rmdir("log")
        os.rename("moved", "log")
        for directory in "mn":
            pohmelfs("mount", "--replace", directory)
            file.write(b".")
    assert waiter.wait(60) == 0 and Path("n/file").read_text() == "....."
    for process, directory in [(joined, "n"), (foreground, "m")]:
        assert process.poll() is None
        process.terminate()
        assert process.wait(60) == 0 and not os.path.ismount(directory)


def history() -> None:
    pohmelfs("mount", "-o", f"log=log,cache={os.path.abspath('cache')}", "m")
    os.mkdir("m/dir")
    Path("m/dir/file").write_text("old")
    pohmelfs("quota", "set", "/dir", "--bytes", "8M")
    pohmelfs("snapshot", "create", "/dir", "then")
    pohmelfs("mount", "-o", "log=log", "--snapshot", "/dir@then", "n")
    with open("m/dir/.snapshot/then/file") as past, open("m/dir/file", "wb", buffering=0) as present:
        present.write(b"new")
        for directory in "mn":
            pohmelfs("mount", "--replace", directory)
        assert past.read() == Path("n/file").read_text() == "old"
    # This fits only if the successor has released the room that the write has reserved.
    Path("large").write_bytes(b"l" * ((8 << 20) - 100))
    pohmelfs("fs", "put", "large", "/dir")


def crash() -> None:
    for directory in "mn":
        Path(directory, "bare").touch()
    pohmelfs("mount", "-o", "log=log,writeback", "m")
    os.mkdir("m/part")
    pohmelfs("mount", "-o", "log=log,ro,subdir=/part", "n")
    pohmelfs("mount", "--replace", "m")
    with open("m/part/synced", "wb", buffering=0) as file:
        file.write(b"safe")
        os.fsync(file)
    lost = os.open("m/lost", os.O_WRONLY | os.O_CREAT)
    pid = stats()["pid"]
    os.kill(int(os.environ["DATA"]), signal.SIGSTOP)
    os.write(lost, bytes(1 << 20))
    # The supervisor gets a report each second, and nothing shows that it has one.
    time.sleep(3)
    os.kill(pid, signal.SIGKILL)
    os.kill(int(os.environ["DATA"]), signal.SIGCONT)
    assert_never_bare("mn", lambda: "mounted anew:" in Path("log").read_text())
    assert 'files=["/lost"]' in Path("log").read_text()
    assert Path("m/part/synced").read_text() == Path("n/synced").read_text() == "safe"
    assert os.path.samefile("m/part", "n")
    assert [bool(os.statvfs(directory).f_flag & os.ST_RDONLY) for directory in "mn"] == [False, True]

    os.kill(stats()["pid"], signal.SIGKILL)
    until("the mount to die", lambda: fails(lambda: os.statvfs("m")))
    for directory in "mn":
        pohmelfs("umount", directory)
    until("the supervisor to give up", lambda: "is not mounted anew" in Path("log").read_text())
    assert os.path.exists("m/bare") and os.path.exists("n/bare")

    # Without a supervisor, the command takes the place of a dead mount in the same way.
    pohmelfs("mount", "-o", "log=log,nosupervisor", "m")
    os.kill(stats()["pid"], signal.SIGKILL)
    until("the mount to die", lambda: fails(lambda: os.statvfs("m")))
    again = start(PROGRAM, "mount", "-o", "log=log", "m")
    assert_never_bare("m", lambda: again.poll() is not None)
    assert Path("m/part/synced").read_text() == "safe"
    pohmelfs("umount", "m")
    assert os.path.exists("m/bare")


def assert_never_bare(directories: str, is_back: Callable[[], bool]) -> None:
    """No program can write into the local directory between the dead mount and the new one."""
    deadline = time.monotonic() + 60
    while not is_back():
        assert time.monotonic() < deadline
        assert not any(os.path.exists(f"{directory}/bare") for directory in directories)
        time.sleep(0.001)


def mount(*words: str) -> None:
    subprocess.run(["mount", *words], check=True)


def fails(action: Callable[[], object]) -> bool:
    try:
        action()
    except OSError:
        return True
    return False


def crash_recovery() -> None:
    """The first server is gone, one home has moved and one is removed, and the mounts have others inside."""
    for home in ["ann", "bob", "eve", "bob/local", "bob/memory", "bob/lost", "bob/ann"]:
        pohmelfs("fs", "mkdir", f"/{home}")
        os.makedirs(f"homes/{home}")
    for home in ["ann", "bob", "eve"]:
        pohmelfs("mount", "-o", f"log=log,subdir=/{home},cache={os.path.abspath('cache')}", f"homes/{home}")
    Path("homes/ann/who").write_text("ann")
    os.mkdir("local")
    mount("--bind", "local", "homes/bob/local")
    mount("--bind", "-o", "ro", "homes/ann", "homes/bob/ann")
    for file in ["ann/settings", "bob/settings"]:
        Path(f"homes/{file}").touch()
    mount("--bind", "homes/ann/settings", "homes/bob/settings")
    mount("-t", "tmpfs", "none", "homes/bob/memory")
    mount("-t", "devpts", "none", "homes/bob/lost")
    Path("homes/bob/memory/secret").write_text("kept")

    os.kill(int(os.environ["META"]), signal.SIGSTOP)
    os.environ["POHMELFS_CLUSTER"] = os.environ["OTHERS"]
    for words in ["mv /ann /ann.left", "mkdir /ann", "rm -r /eve"]:
        pohmelfs("fs", *words.split())
    pohmelfs("mount", "--replace", "homes/bob")
    # Nothing shows that the new supervisor has read the table of mounts.
    time.sleep(2)
    os.kill(stats("homes/bob")["pid"], signal.SIGKILL)
    # A lookup that fails makes the kernel detach a submount.
    until("the mount to die", lambda: fails(lambda: os.statvfs("homes/bob")))
    for inner in ["local", "ann", "memory", "lost"]:
        os.path.exists(f"homes/bob/{inner}/any")
    until("the new mount", lambda: "mounted anew:" in Path("log").read_text())

    assert Path("homes/ann/who").read_text() == Path("homes/bob/ann/who").read_text() == "ann"
    assert Path("homes/bob/memory/secret").read_text() == "kept"
    Path("homes/bob/local/private").touch()
    assert os.listdir("local") == ["private"]
    for closed in ["bob/ann", "bob/lost", "eve"]:
        assert fails(Path(f"homes/{closed}/new").touch), closed
    assert fails(Path("homes/bob/settings").read_text), "no path leads to the file that it showed"
    assert "seems to use it" not in Path("log").read_text()
    subprocess.run("umount -ilc $PWD/homes/*", shell=True, check=True)


try:
    globals()[sys.argv[1]](*sys.argv[2:])
finally:
    for child in children:
        child.terminate()
