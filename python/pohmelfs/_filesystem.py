"""The fsspec filesystem: URLs, attributes, directories."""

from __future__ import annotations

import errno
import io
import os
import posixpath
import stat
import warnings
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import datetime, timezone
from functools import partial
from glob import has_magic
from pathlib import PurePosixPath
from typing import Any, TypeVar

from fsspec import AbstractFileSystem
from fsspec.callbacks import DEFAULT_CALLBACK, Callback
from fsspec.utils import isfilelike, stringify_path

from ._connections import forget, shared
from ._copies import ACCESS_LIST, DEFAULT_LIST, has_xattr, mode_of_copy, receive, replacing, send
from ._file import open_file
from ._moves import Moves, check_moves, is_below, moves_into
from ._native import Connection
from ._watch import Watch

Info = dict[str, Any]
T = TypeVar("T")

SCHEME = "pohmelfs://"
TYPES = {stat.S_IFREG: "file", stat.S_IFDIR: "directory", stat.S_IFLNK: "link"}
# These errors mean that a path does not exist. After any other error, it is unknown whether the path exists.
ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
TIMEOUT_MAX = 86_400


def split_url(url: str) -> tuple[str, str]:
    """Splits a URL into its servers and its absolute path. ``?``, ``#`` and ``%`` have no special meaning."""
    cluster, path = "", url
    if url.lower().startswith(SCHEME):
        cluster, _, path = url[len(SCHEME) :].partition("/")
        if cluster and ":" not in cluster:
            raise ValueError(
                f"{url}: write pohmelfs://HOST:PORT/PATH, or pohmelfs:///PATH with three slashes"
            )
    return cluster, "/" + path.strip("/")


def servers_of(cluster: str) -> set[str]:
    return set(cluster.lower().replace(",", " ").split())


def path_in(cluster: str | None, url: Any) -> Any:
    """Returns the path of a URL, or the paths of a list of URLs.

    Refuses a URL that names servers if none of them is in ``cluster``.
    """
    if isinstance(url, list):
        return [path_in(cluster, each) for each in url]
    named, path = split_url(stringify_path(url))
    if cluster and named and servers_of(named).isdisjoint(servers_of(cluster)):
        raise ValueError(
            f"{url} names no server of this filesystem ({cluster}): give a path, or use fsspec.url_to_fs"
        )
    return path


class StripProtocol:
    """Makes ``_strip_protocol`` work on both the class and an instance, because fsspec calls it on both.

    Only an instance has a cluster, so only a call on an instance checks the servers of the URL.
    """

    def __get__(self, fs: PohmelFileSystem | None, owner: type | None = None) -> Callable[[Any], Any]:
        return partial(path_in, None if fs is None else fs.cluster)


def info_of(path: str, attr: Info) -> Info:
    kind = TYPES.get(stat.S_IFMT(attr["mode"]), "other")
    return {**attr, "name": path, "type": kind, "size": 0 if kind == "directory" else attr["size"]}


def is_one_path(paths: Any) -> bool:
    return isinstance(paths, (str, os.PathLike))


def raise_unless_absent(error: OSError) -> None:
    if error.errno not in ABSENT:
        raise error


class Cached(type(AbstractFileSystem)):  # type: ignore[misc]
    """Gives ``skip_instance_cache`` a new connection. fsspec hides that option from ``__init__``."""

    def __call__(cls, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("skip_instance_cache"):
            forget()
        return super().__call__(*args, **kwargs)


class PohmelFileSystem(AbstractFileSystem, metaclass=Cached):
    """The files of a POHMELFS cluster, accessed with the rights and the umask of this process.

    Parameters
    ----------
    cluster:
        Metadata servers: ``"host1:7000,host2:7000"`` or a list. Default: the variable ``POHMELFS_CLUSTER``.
    timeout:
        Longest time of one call to the cluster, in seconds.
    key:
        The file from ``pohmelfs keys client``. Default: the variable ``POHMELFS_KEY``.
    """

    protocol = "pohmelfs"
    root_marker = "/"

    def __init__(
        self,
        cluster: str | list[str] | None = None,
        timeout: float = 30,
        key: str | os.PathLike[str] | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(**kwargs)
        cluster = cluster or os.environ.get("POHMELFS_CLUSTER")
        if not cluster:
            raise ValueError(
                "no metadata servers: write pohmelfs://HOST:PORT/PATH, give cluster=, or set POHMELFS_CLUSTER"
            )
        if not 0 < float(timeout) <= TIMEOUT_MAX:
            raise ValueError(f"timeout is {timeout}: give seconds, above 0 and up to {TIMEOUT_MAX}")
        self.cluster = cluster if isinstance(cluster, str) else ",".join(cluster)
        self.timeout = float(timeout)
        self.key = os.path.abspath(os.path.expanduser(key)) if key else None
        self._shared = shared(self.cluster, self.timeout, self.key)
        self._shared.connection()

    @property
    def _connection(self) -> Connection:
        if self._shared.pid != os.getpid():
            self._shared = shared(self.cluster, self.timeout, self.key)
        return self._shared.connection()

    @classmethod
    def clear_instance_cache(cls) -> None:
        forget()
        super().clear_instance_cache()

    def __reduce__(self) -> tuple[Any, ...]:
        # Pickle the resolved addresses, because a worker on another machine may lack POHMELFS_CLUSTER.
        return type(self), (self.cluster, self.timeout, self.key)

    _strip_protocol = StripProtocol()

    def _parent(self, path: str) -> str:
        return str(posixpath.dirname(self._strip_protocol(path)))

    @staticmethod
    def _get_kwargs_from_urls(path: str) -> dict[str, str]:
        cluster, _ = split_url(path)
        return {"cluster": cluster} if cluster else {}

    def unstrip_protocol(self, name: str) -> str:
        return f"{SCHEME}{self.cluster}{self._strip_protocol(name)}"

    def info(self, path: str, **kwargs: Any) -> Info:
        path = self._strip_protocol(path)
        return info_of(path, self._connection.stat(path, follow=True))

    def _type(self, path: str, follow: bool = True) -> str | None:
        """Returns the type of the file at ``path``, or None if it does not exist. Raises other errors.

        ``exists``, ``isdir`` and ``isfile`` use this, because fsspec's own versions would mistake an outage
        for a missing file.
        """
        try:
            return str(info_of(path, self._connection.stat(self._strip_protocol(path), follow))["type"])
        except OSError as error:
            raise_unless_absent(error)
            return None

    def exists(self, path: str, **kwargs: Any) -> bool:
        return self._type(path) is not None

    def lexists(self, path: str, **kwargs: Any) -> bool:
        return self._type(path, follow=False) is not None

    def isdir(self, path: str) -> bool:
        return self._type(path) == "directory"

    def isfile(self, path: str) -> bool:
        return self._type(path) == "file"

    def created(self, path: str) -> datetime:
        return datetime.fromtimestamp(self.info(path)["created"], timezone.utc)

    def modified(self, path: str) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], timezone.utc)

    def ls(self, path: str, detail: bool = True, **kwargs: Any) -> list[Any]:
        path = self._strip_protocol(path)
        try:
            entries = sorted(self._connection.entries(path), key=lambda entry: entry[0])
            infos = [self._listed(info_of(posixpath.join(path, name), attr)) for name, attr in entries]
        except NotADirectoryError:
            infos = [self.info(path)]
        return infos if detail else [info["name"] for info in infos]

    def _listed(self, info: Info) -> Info:
        """Returns the entry as ``ls`` shows it: a symlink gets the attributes of what it leads to.

        It stays a link if it leads nowhere, or back to a directory of its own path, where a walk has no end.
        """
        if info["type"] != "link":
            return info
        try:
            target = self.info(info["name"])
        except PermissionError:
            warnings.warn(f"no permission to follow the symlink {info['name']}", stacklevel=2)
            return info
        except OSError as error:
            raise_unless_absent(error)
            return info
        above = (self.info(str(parent))["ino"] for parent in PurePosixPath(info["name"]).parents)
        return (
            info if target["type"] == "directory" and target["ino"] in above else {**target, "islink": True}
        )

    def walk(
        self, path: str, maxdepth: int | None = None, topdown: bool = True, **kwargs: Any
    ) -> Iterator[Any]:
        # Raise an error if a directory exists but cannot be listed. By default fsspec skips it, and a data
        # set would silently lose a part.
        kwargs.setdefault("on_error", raise_unless_absent)
        yield from super().walk(path, maxdepth, topdown, **kwargs)

    def mkdir(self, path: str, create_parents: bool = True, **kwargs: Any) -> None:
        if create_parents:
            self._connection.mkdir_all(self._parent(path))
        self._connection.mkdir(self._strip_protocol(path), 0o777)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        if exist_ok:
            self._connection.mkdir_all(self._strip_protocol(path))
        else:
            self.mkdir(path)

    def rmdir(self, path: str) -> None:
        self._connection.rmdir(self._strip_protocol(path))

    def rm_file(self, path: str) -> None:
        self._connection.unlink(self._strip_protocol(path))

    def _is_pattern(self, path: str) -> bool:
        return has_magic(self._strip_protocol(path)) and not self.lexists(path)

    def _matches(self, pattern: str) -> set[str]:
        """Expands a pattern for ``rm`` and ``mv``, which must not leave their tree through a symlink."""
        found = self.expand_path(pattern)
        passed = {parent for path in found for parent in PurePosixPath(path).parents}
        unnamed = map(str, passed - set(PurePosixPath(pattern).parents))
        links = {path for path in unnamed if self._type(path, follow=False) == "link"}
        return {path for path in found if not is_below(path, links)}

    def _expand(self, paths: Any) -> set[str]:
        found: set[str] = set()
        for each in self._strip_protocol([paths] if is_one_path(paths) else list(paths)):
            found.update(self._matches(each) if self._is_pattern(each) else [each])
        return found

    def rm(self, path: str | list[str], recursive: bool = False, maxdepth: int | None = None) -> None:
        if maxdepth is not None:
            raise NotImplementedError("rm removes whole trees: give a pattern instead of maxdepth")
        remove = self._connection.remove_tree if recursive else self._connection.unlink
        for each in sorted(self._expand(path), reverse=True):
            remove(each)

    def cp_file(self, path1: str, path2: str, **kwargs: Any) -> None:
        source, path = self.info(path1), self._strip_protocol(path2)
        if source["type"] == "directory":
            has_list = self._connection.has_xattr(source["name"], ACCESS_LIST)
            bits = mode_of_copy(source["mode"], source["gid"], has_list, *self._place_of(path))
            self._make_copy_of_dir(path, bits, exist_ok=True)
        else:
            self.makedirs(self._parent(path2), exist_ok=True)
            self._connection.copy(source["name"], path)

    def mv(
        self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **kwargs: Any
    ) -> None:
        """Renames files and whole trees, each in one step. It never copies or removes."""
        if maxdepth is not None:
            raise NotImplementedError("mv moves whole trees: give a pattern instead of maxdepth")
        moves = self._moves(path1, path2)
        check_moves(moves)
        inodes = {self._inode(source) for source, _ in moves}
        for source, target in moves:
            # Compare inodes too, because symlinks can make different paths lead to the same file.
            if source != target and self.lexists(target) and self._inode(target) in inodes:
                raise FileExistsError(errno.EEXIST, "the target is one of the moved files", target)
            self.makedirs(self._parent(target), exist_ok=True)
            self._connection.rename(source, target, replace=True)

    def _inode(self, path: str) -> int:
        return int(self._connection.stat(path, follow=False)["ino"])

    def _moves(self, path1: Any, path2: Any) -> Moves:
        if not is_one_path(path2):
            sources = sorted(self._expand(path1)) if is_one_path(path1) else self._strip_protocol(list(path1))
            targets = self._strip_protocol(list(path2))
            if len(sources) != len(targets):
                raise ValueError(
                    f"mv needs one target for each source, not {len(targets)} for {len(sources)}"
                )
            return list(zip(sources, targets, strict=True))
        target = self._strip_protocol(path2)
        if not is_one_path(path1) or self._is_pattern(path1):
            return moves_into(target, self._expand(path1))
        source = self._strip_protocol(path1)
        if source != target and (stringify_path(path2).endswith("/") or self.isdir(target)):
            return moves_into(target, {source})
        return [(source, target)]

    def watch(self, path: str, since: str | None = None, timeout: float | None = None) -> Watch:
        """Iterates over what any client changes below a directory, from now on or ``since`` a cursor.

        The iterator raises ``TimeoutError`` after ``timeout`` seconds without a change, and stays usable.
        """
        if timeout is not None and not 0 < timeout <= TIMEOUT_MAX:
            raise ValueError(f"timeout is {timeout}: give seconds, above 0 and up to {TIMEOUT_MAX}")
        return Watch(self._connection.watch(self._strip_protocol(path), since), timeout)

    def touch(self, path: str, truncate: bool = True, **kwargs: Any) -> None:
        self.open(path, "wb" if truncate else "ab").close()
        if not truncate:
            self._connection.touch(self._strip_protocol(path))

    def pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **kwargs: Any) -> None:
        if self._intrans:
            super().pipe_file(path, value, mode, **kwargs)
        else:
            path, data = self._strip_protocol(path), bytes(memoryview(value))
            self._with_parents(path, lambda: self._connection.put(path, data, mode == "create"))

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **kwargs: Any) -> bytes:
        if start is None and end is None and not kwargs.get("compression"):
            return self._connection.read(self._strip_protocol(path))
        return bytes(super().cat_file(path, start, end, **kwargs))

    def put(self, *args: Any, **kwargs: Any) -> None:
        links: list[tuple[str, str]] = []
        super().put(*args, _links=links, **kwargs)
        # fsspec's walk of a local tree does not enter a symlink.
        for lpath, rpath in links:
            if not all(self.lexists(posixpath.join(rpath, name)) for name in os.listdir(lpath)):
                warnings.warn(
                    f"{lpath} is a symlink, and its entries were not copied: put it by itself", stacklevel=2
                )

    def put_file(
        self,
        lpath: Any,
        rpath: str,
        callback: Callback = DEFAULT_CALLBACK,
        mode: str = "overwrite",
        **kwargs: Any,
    ) -> None:
        links, path, source = kwargs.pop("_links", []), self._strip_protocol(rpath), os.stat(lpath)
        place = self._place_of(path)
        bits = mode_of_copy(source.st_mode, source.st_gid, has_xattr(lpath, ACCESS_LIST), *place)
        if stat.S_ISDIR(source.st_mode):
            self._make_copy_of_dir(path, bits, exist_ok=mode != "create")
            if os.path.islink(lpath):
                links.append((lpath, path))
        elif self._intrans or kwargs.get("compression"):
            super().put_file(lpath, path, callback, mode, _bits=bits, **kwargs)
        else:
            with io.FileIO(lpath) as file:
                callback.set_size(source.st_size if stat.S_ISREG(source.st_mode) else None)
                with closing(self._connection.upload(path, bits, mode == "create")) as upload:
                    send(file, upload, callback.relative_update)

    def _place_of(self, path: str) -> tuple[int, int, bool]:
        """Makes the directory of a new copy. Returns what ``mode_of_copy`` needs to know of it."""
        parent = self._with_parents(path, lambda: self.info(self._parent(path)))
        return parent["mode"], parent["gid"], self._connection.has_xattr(parent["name"], DEFAULT_LIST)

    def _make_copy_of_dir(self, path: str, mode: int, exist_ok: bool) -> None:
        try:
            self._connection.mkdir(path, mode)
        except OSError:
            if not (exist_ok and self.isdir(path)):
                raise

    def get_file(
        self,
        rpath: str,
        lpath: Any = None,
        callback: Callback = DEFAULT_CALLBACK,
        outfile: Any = None,
        **kwargs: Any,
    ) -> None:
        if outfile is not None or isfilelike(lpath):
            super().get_file(rpath, lpath, callback, outfile, **kwargs)
            return
        source, directory = self.info(rpath), os.path.dirname(os.path.abspath(lpath))
        os.makedirs(directory, exist_ok=True)
        parent, has_list = os.stat(directory), self._connection.has_xattr(source["name"], ACCESS_LIST)
        place = (parent.st_mode, parent.st_gid, has_xattr(directory, DEFAULT_LIST))
        bits = mode_of_copy(source["mode"], source["gid"], has_list, *place)
        if source["type"] == "directory":
            os.makedirs(lpath, bits, exist_ok=True)
        elif kwargs.get("compression"):
            callback.set_size(None)
            with self.open(rpath, "rb", **kwargs) as packed, replacing(os.fspath(lpath), bits) as file:
                while data := packed.read(self.blocksize):
                    callback.relative_update(file.write(data))
        else:
            callback.set_size(source["size"])
            with closing(self._connection.download(source["name"])) as download:
                receive(download, os.fspath(lpath), bits, callback.relative_update)

    def _open(self, path: str, mode: str = "rb", autocommit: bool = True, **kwargs: Any) -> io.IOBase:
        path, bits = self._strip_protocol(path), kwargs.get("_bits")
        attempt = partial(open_file, self, self._connection, path, mode, autocommit, bits)
        return attempt() if "r" in mode else self._with_parents(path, attempt)

    def _with_parents(self, path: str, create: Callable[[], T]) -> T:
        """Calls ``create``. If parents are missing, makes them and retries, as fsspec users expect."""
        try:
            return create()
        except FileNotFoundError:
            self.makedirs(self._parent(path), exist_ok=True)
        return create()
