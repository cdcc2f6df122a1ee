"""The connections of this process. fsspec makes a filesystem for each thread, and these share a session."""

from __future__ import annotations

import os
import threading
from datetime import timedelta
from weakref import WeakValueDictionary

from ._native import Connection, umask


class Shared:
    """A connection that the first of its users makes. It ends with the last."""

    def __init__(self, cluster: str, timeout: float, key: str | None) -> None:
        self.pid = os.getpid()
        self._arguments = (cluster, timedelta(seconds=timeout), key)
        self._lock = threading.Lock()
        self._connection: Connection | None = None
        self._failure: OSError | None = None

    def connection(self) -> Connection:
        earlier = self._failure
        with self._lock:
            if self._connection is None:
                # Threads that have waited for an attempt share its failure, so their timeouts do not add up.
                if self._failure is not None and self._failure is not earlier:
                    raise OSError(*self._failure.args)
                try:
                    self._connection = Connection(*self._arguments)
                except OSError as error:
                    self._failure = error
                    raise
            return self._connection


_lock = threading.Lock()
_known: WeakValueDictionary[object, Shared] = WeakValueDictionary()


def shared(cluster: str, timeout: float, key: str | None) -> Shared:
    """Returns the connection for these options and for the rights that the process has now."""
    rights = (key or os.environ.get("POHMELFS_KEY"), os.geteuid(), os.getegid(), *os.getgroups(), umask())
    with _lock:
        return _known.setdefault((os.getpid(), cluster, timeout, rights), Shared(cluster, timeout, key))


def forget() -> None:
    """Makes later filesystems connect anew. The lock is new too, because a fork may copy it while held."""
    global _lock, _known
    _lock, _known = threading.Lock(), WeakValueDictionary()


os.register_at_fork(after_in_child=forget)
