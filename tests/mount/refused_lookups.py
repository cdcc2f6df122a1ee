"""Root names paths in a closed home, on a mount that squashes it. Runs there, in a mount namespace."""

import errno
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def as_owner() -> Iterator[None]:
    os.seteuid(2000)
    yield
    os.seteuid(0)


def refused(expected: list[int], call: Callable[..., object], *args: object) -> None:
    try:
        call(*args)
    except OSError as error:
        assert error.errno in expected, (call, args, error)
    else:
        sys.exit(f"root may {call.__name__} {args}")


top = os.getcwd()
home, project, text = (f"{top}/ann{rest}" for rest in ("", "/project", "/text"))
os.umask(0)
with as_owner():
    for path in home, project, f"{home}/remote":
        os.mkdir(path)
    files = [os.open(path, os.O_CREAT) for path in (text, f"{project}/plan")]
subprocess.run(["mount", "-t", "tmpfs", "inner", f"{home}/remote"], check=True)
with as_owner():
    os.chmod(home, 0o700)
    os.chdir(project)

for path in project, text, f"{project}/plan", f"{project}/..", f"{home}/missing":
    for call, *args in (os.stat,), (os.statvfs,), (os.utime,), (os.open, os.O_RDONLY), (os.unlink,):
        # The owner puts the attributes into the kernel's cache.
        with as_owner():
            os.path.exists(path)
        refused([errno.EACCES, errno.EISDIR], call, path, *args)
        # As with NFS, root may still use the directory that it is in.
        assert os.listdir(".") == ["plan"]
refused([errno.EACCES], os.chdir, project)
refused([errno.EACCES], os.mkdir, f"{project}/new")
for call in (os.open, project, os.O_PATH), (os.link, text, f"{top}/link"), (os.listdir, f"{home}/remote"):
    refused([errno.EACCES, errno.ENOMEM], *call)
refused([errno.EACCES, errno.EINVAL], os.readlink, project)
assert os.listdir(".") == ["plan"]

assert os.getcwd() == project
assert os.readlink(f"/proc/self/fd/{files[0]}") == text
with as_owner():
    assert os.path.ismount(f"{home}/remote")
