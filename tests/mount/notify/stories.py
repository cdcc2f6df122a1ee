"""The stories of mod.rs. They run in a mount namespace. The mount `n` writes, and `m` has -o notify."""

import ctypes
import json
import os
import select
import signal
import struct
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from pykit.waiting import until

PROGRAM = os.environ["P"]
LIBC = ctypes.CDLL(None, use_errno=True)
ATTRIB, CLOSE_WRITE, MOVED_FROM, MOVED_TO, CREATE, DELETE = 0x4, 0x8, 0x40, 0x80, 0x100, 0x200
NAMES = MOVED_FROM | MOVED_TO | CREATE | DELETE


def pohmelfs(*words: str) -> str:
    return subprocess.check_output([PROGRAM, *words], text=True, timeout=120)


def program_of(directory: str) -> int:
    return int(json.loads(pohmelfs("stats", "--json", directory))["pid"])


def has_ended(process: int) -> bool:
    try:
        status = Path(f"/proc/{process}/status").read_text()
    except OSError:
        return True
    return "zombie" in status and "Threads:\t1\n" in status


def watch(*paths: str, mask: int = NAMES) -> Iterator[tuple[int, str]]:
    inotify = LIBC.inotify_init1(os.O_CLOEXEC)
    for path in paths:
        assert LIBC.inotify_add_watch(inotify, path.encode(), mask) > 0

    def events() -> Iterator[tuple[int, str]]:
        while select.select([inotify], [], [], 60)[0]:
            data = os.read(inotify, 4096)
            while data:
                _, kind, _, length = struct.unpack_from("iIII", data)
                yield kind & mask, os.fsdecode(data[16 : 16 + length].rstrip(b"\0"))
                data = data[16 + length :]

    return events()


@contextmanager
def storm() -> Iterator[list[tuple[int, str]]]:
    """Gives the events that are due. An echo that reached the cluster would fail a call or leave a name."""
    due: list[tuple[int, str]] = []
    stop = threading.Event()

    def blow() -> None:
        while not stop.wait(0.005):
            old, new = f"a{len(due)}", f"b{len(due)}"
            os.mknod(f"n/{old}")
            os.rename(f"n/{old}", f"n/{new}")
            os.unlink(f"n/{new}")
            due.extend([(CREATE, old), (MOVED_FROM, old), (MOVED_TO, new), (DELETE, new)])

    with ThreadPoolExecutor() as pool:
        blowing = pool.submit(blow)
        try:
            yield due
        finally:
            stop.set()
        blowing.result()
    assert os.listdir("n") == []


def replacements() -> None:
    pohmelfs("mount", "--notify", "-o", "log=log", "m")
    events, heard = watch("m"), []
    with storm() as due:
        for _ in range(4):
            heard += [next(events) for _ in range(40)]
            pohmelfs("mount", "--replace", "m")
    os.mknod("n/last")
    assert heard + list(iter(events.__next__, (CREATE, "last"))) == due


def replaced_writer() -> None:
    pohmelfs("mount", "--notify", "-o", "log=log", "m")
    events = watch("m", mask=CLOSE_WRITE)
    with open("n/open", "wb", buffering=0) as file:
        file.write(b"half")
        pohmelfs("mount", "--replace", "n")
        Path("n/closed").write_text("whole")
        assert next(events) == (CLOSE_WRITE, "closed")
    assert next(events) == (CLOSE_WRITE, "open")


def moves() -> None:
    names = [f"d{number}" for number in range(5)]
    os.mkdir("n/to")
    for name in names:
        os.makedirs(f"n/{name}/in")
    pohmelfs("mount", "--notify", "-o", "log=log,nosupervisor", "m")
    for name in names:
        assert LIBC.mount(b"inner", f"m/{name}/in".encode(), b"tmpfs", 0, None) == 0
    os.mknod("n/file")
    os.open("m/to", os.O_PATH)
    mount = program_of("m")
    for name in names:
        events = watch("m")
        # The echoes of these renames then run beside the lookup.
        os.kill(mount, signal.SIGSTOP)
        try:
            for _ in range(10):
                os.rename("n/file", "n/to/file")
                os.rename("n/to/file", "n/file")
            os.rename(f"n/{name}", f"n/to/{name}")
        finally:
            os.kill(mount, signal.SIGCONT)
        next(events)
        assert os.path.ismount(f"m/to/{name}/in"), name
        assert LIBC.umount(f"m/to/{name}/in".encode()) == 0


def endings() -> None:
    untouched = os.stat("m").st_ctime_ns
    with storm():
        for count, transport in enumerate(["auto", "dev"] * 3):
            pohmelfs("mount", "-o", f"log=log,notify,transport={transport}", "m")
            next(watch("m"))
            if count < 3:
                Path("log").write_text("")
                os.kill(killed := program_of("m"), signal.SIGKILL)
                until("the new mount", lambda: "mounted anew:" in Path("log").read_text())
                assert has_ended(killed)
                next(watch("m"))
            unmount()
    assert os.stat("m").st_ctime_ns == untouched


def unmount() -> None:
    program = program_of("m")
    assert LIBC.umount(b"m") == 0, os.strerror(ctypes.get_errno())
    until("the end of the program", lambda: has_ended(program))


def options() -> None:
    for name in ["in/moved", "out"]:
        os.makedirs(f"n/top/{name}")
    os.mknod("n/file")
    for option, word in [("notify=file", "/file"), ("notify=../x", "`..`"), ("notify=", "needs")]:
        words = [PROGRAM, "mount", "-o", f"log=log,{option}", "m"]
        done = subprocess.run(words, text=True, capture_output=True, check=False)
        assert done.returncode != 0 and word in done.stderr and not os.path.ismount("m"), done

    said = subprocess.check_output(
        [PROGRAM, "mount", "-o", "log=log,notify=late", "m"], stderr=subprocess.STDOUT
    )
    assert b"no directory /late" in said, said
    events = watch("m")
    os.mkdir("n/late")
    assert next(events) == (CREATE, "late")
    unmount()

    pohmelfs("mount", "-o", "log=log,subdir=/top,notify=in,notify=/in/moved", "m")
    events, inside = watch("m/in", "m/out"), os.open("m/in/moved", os.O_PATH)
    os.mknod(odd := "n/top/out/\n\udcff")
    os.rename(odd, odd.replace("out", "in"))
    os.rename("n/top/in/moved", "n/top/moved")
    assert [next(events), next(events)] == [(MOVED_TO, "\n\udcff"), (MOVED_FROM, "moved")]
    assert os.readlink(f"/proc/self/fd/{inside}") == os.path.abspath("m/moved")
    os.close(inside)

    # A directory that takes the place of a named one begins with a gap.
    events = watch("m/out", mask=ATTRIB)
    os.unlink(odd.replace("out", "in"))
    os.rmdir("n/top/in")
    os.mkdir("n/top/in")
    assert next(events) == (ATTRIB, "")
    events = watch("m/in")
    os.mknod("n/top/in/again")
    assert next(events) == (CREATE, "again")

    # The same holds if the named one has only moved away.
    events = watch("m/out", mask=ATTRIB)
    os.rename("n/top/in", "n/top/old")
    os.mkdir("n/top/in")
    assert next(events) == (ATTRIB, "")
    events = watch("m/in")
    os.mknod("n/top/in/third")
    assert next(events) == (CREATE, "third")
    unmount()
    container = ["unshare", "--pid", "--fork", "--mount-proc"]
    subprocess.run([*container, sys.executable, __file__, "read_only"], check=True)


def read_only() -> None:
    pohmelfs("mount", "-o", "log=log,ro,notify", "m")
    events = watch("m")
    os.mknod("n/seen")
    assert next(events) == (CREATE, "seen") and not os.access("m", os.W_OK)
    pohmelfs("umount", "m")


if not os.path.ismount("n"):
    pohmelfs("mount", "-o", "log=other,separate,nowriteback", "n")
globals()[sys.argv[1]]()
