"""The file system as fsspec wants it."""

import contextlib
import errno
import glob
import itertools
import os
import posixpath
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from typing import Any

from fsspec import AbstractFileSystem  # type: ignore[import, unused-ignore]
from fsspec.callbacks import DEFAULT_CALLBACK  # type: ignore[import, unused-ignore]
from fsspec.utils import stringify_path  # type: ignore[import, unused-ignore]

from ._feed import Feed
from ._files import READ_BUFFER_BYTES, ReadFile, TextWriteFile, WriteFile
from ._listed import ListedTree, skip_missing
from ._move import Move
from ._native import Connection, NewFile, tenant_config
from ._parallel import (
    CALLS_AT_ONCE,
    Pair,
    Recorder,
    are_independent,
    directories_first,
    in_parallel,
    transfer,
)
from ._session import Settings, session_for


def _error(number: int, path: str) -> OSError:
    return OSError(number, os.strerror(number), path)


def _masked(mode: int) -> int:
    """Applies the umask, which os.umask could not read without disturbing other threads."""
    with open("/proc/self/status", "rb") as status:
        found = re.search(rb"^Umask:\s*(\d+)", status.read(), re.MULTILINE)
    return mode & ~(int(found[1], 8) if found else 0o022)


def _parse_version(version: str) -> tuple[int, int]:
    if not (found := re.fullmatch(r"([0-9]+)-([0-9]+)", version)):
        raise ValueError(f"if_version must be the 'version' from info() or from an open file, and not {version!r}")
    return int(found[1]), int(found[2])


def _unpickle(cls: type[GlobalFileSystem], options: dict[str, Any], tokens: list[str]) -> GlobalFileSystem:
    fs = cls(**options)
    fs._session.expect(tokens)
    return fs


class GlobalFileSystem(AbstractFileSystem):  # type: ignore[misc]
    """A GlobalFS volume. ``globalfs://eu/data`` and ``/eu/data`` are the same path.

    It connects at its first use, and acts as this process's user. A forked or unpickled copy sees all that the
    original had seen.

    :param config: The path of ``cluster.toml``; by default ``GLOBALFS_CONFIG``.
    :param region: This machine's region; by default ``GLOBALFS_REGION``.
    :param tenant: Instead of ``config``, a tenant that this machine has joined; by default ``GLOBALFS_TENANT``.
    :param identity: The name of the client certificate; by default ``GLOBALFS_IDENTITY``, or the region's name.
    :param deadline: Seconds that a call waits for nodes or buckets.
    :param memory: Bytes for caches and write buffers.
    :param linearizable: Every read includes all acknowledged writes, at the cost of a request to the primary.
    :param snapshot: Shows this snapshot or time instead of the present, read-only.
    :param auto_mkdir: Writing a file creates its missing directories.
    """

    protocol = "globalfs"
    root_marker = "/"

    def __init__(
        self,
        config: str | os.PathLike[str] | None = None,
        region: str | None = None,
        *,
        tenant: str | None = None,
        identity: str | None = None,
        deadline: float | None = None,
        memory: int | None = None,
        linearizable: bool = False,
        snapshot: str | None = None,
        auto_mkdir: bool = True,
        **kwargs: Any,
    ) -> None:
        super().__init__(**kwargs)
        if config and tenant:
            raise ValueError("GlobalFS takes the option config or tenant, not both")
        if not config and (tenant := tenant or os.environ.get("GLOBALFS_TENANT")):
            config = tenant_config(tenant)
        config, region = config or os.environ.get("GLOBALFS_CONFIG"), region or os.environ.get("GLOBALFS_REGION")
        if not config or not region:
            raise ValueError("GlobalFS needs the options config and region, or GLOBALFS_CONFIG and GLOBALFS_REGION")
        identity = identity or os.environ.get("GLOBALFS_IDENTITY")
        self._settings = Settings(os.path.abspath(config), region, identity, deadline, memory, linearizable)
        self._session = session_for(self._settings)
        self.snapshot, self.auto_mkdir = snapshot, auto_mkdir

    @property
    def _connection(self) -> Connection:
        return self._session.connection()

    @property
    def _options(self) -> dict[str, Any]:
        """As they were given, so that a worker on another machine uses its own environment."""
        return {**dict(zip(["config", "region"], self.storage_args, strict=False)), **self.storage_options}

    def __reduce__(self) -> tuple[Any, ...]:
        return _unpickle, (type(self), self._options, self._session.tokens())

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(one) for one in path]
        return posixpath.normpath("/" + stringify_path(path).removeprefix("globalfs:").lstrip("/"))

    def _in_volume(self, path: str) -> str:
        stripped: str = self._strip_protocol(path)
        return f"/.snapshots/{self.snapshot}{stripped}" if self.snapshot else stripped

    def info(self, path: str, **kwargs: Any) -> dict[str, Any]:
        return {"name": self._strip_protocol(path), **self._connection.info(self._in_volume(path))}

    def _info_or_empty(self, path: str) -> dict[str, Any]:
        """Empty if the path does not exist. fsspec's own tests for that take a timeout for a missing file."""
        try:
            return self.info(path)
        except (FileNotFoundError, NotADirectoryError):
            return {}

    def exists(self, path: str, **kwargs: Any) -> bool:
        return bool(self._info_or_empty(path))

    def isdir(self, path: str) -> bool:
        return self._info_or_empty(path).get("type") == "directory"

    def isfile(self, path: str) -> bool:
        return self._info_or_empty(path).get("type") == "file"

    def created(self, path: str) -> datetime:
        return datetime.fromtimestamp(self.info(path)["created"], UTC)

    def modified(self, path: str) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], UTC)

    def scandir(self, path: str) -> Iterator[dict[str, Any]]:
        """Yields ``info`` for each entry in the order of the names, without holding the whole directory."""
        path, after = self._strip_protocol(path), ""
        while page := self._connection.page(self._in_volume(path), after):
            yield from ({"name": posixpath.join(path, name), **info} for name, info in page)
            after = page[-1][0]

    def ls(self, path: str, detail: bool = False, **kwargs: Any) -> list[Any]:
        info = self.info(path)
        entries = self.scandir(path) if info["type"] == "directory" else [info]
        return [entry if detail else entry["name"] for entry in entries]

    def walk(
        self, path: str, maxdepth: int | None = None, topdown: bool = True, on_error: Any = None, **kwargs: Any
    ) -> Any:
        """Unlike fsspec's, raises if a region does not answer: a dataset would otherwise silently lack files."""
        # fsspec passes no handler on to subdirectories, but it calls this method for them.
        return super().walk(path, maxdepth, topdown, on_error or skip_missing, **kwargs)

    def find(
        self, path: str, maxdepth: int | None = None, withdirs: bool = False, detail: bool = False, **kwargs: Any
    ) -> Any:
        return AbstractFileSystem.find(ListedTree(self, path, maxdepth), path, maxdepth, withdirs, detail, **kwargs)

    def du(
        self, path: str, total: bool = True, maxdepth: int | None = None, withdirs: bool = False, **kwargs: Any
    ) -> int | dict[str, int]:
        # fsspec's would ask again for each file.
        entries = self.find(path, maxdepth, withdirs, detail=True, **kwargs)
        sizes = {name: int((info or self.info(name))["size"]) for name, info in entries.items()}
        return sum(sizes.values()) if total else sizes

    def mkdir(self, path: str, create_parents: bool = True, **kwargs: Any) -> None:
        try:
            self._connection.mkdir(self._in_volume(path), _masked(0o777))
        except FileNotFoundError:
            if not create_parents:
                raise
            self.makedirs(self._parent(path), exist_ok=True)
            self.mkdir(path, create_parents=False)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        try:
            if self.exists(path) or self._strip_protocol(path) == "/":
                raise _error(errno.EEXIST, path)
            self.mkdir(path)
        except FileExistsError:
            if not exist_ok or self.info(path)["type"] != "directory":
                raise

    def rmdir(self, path: str) -> None:
        if self.info(path)["type"] != "directory":
            raise _error(errno.ENOTDIR, path)
        self.rm_file(path)

    def rm_file(self, path: str) -> None:
        self._connection.remove(self._in_volume(path))

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        def depth_of(name: str) -> int:
            return 0 if name == "/" else name.count("/")

        deepest_first = sorted(self._expand_names_first(path, recursive, maxdepth), key=depth_of, reverse=True)
        for _, level in itertools.groupby(deepest_first, depth_of):
            in_parallel(self.rm_file, list(level))

    def _expand_names_first(self, path: Any, recursive: bool, maxdepth: int | None) -> list[str]:
        """As ``expand_path``, but a path that exists is no pattern: removing ``f[1]`` must not remove ``f1``."""
        paths = [path] if isinstance(path, str | os.PathLike) else path
        found: set[str] = set()
        for one in map(self._strip_protocol, paths):
            if glob.has_magic(one) and self.exists(one):
                found.update(self.find(one, maxdepth, withdirs=True) if recursive else [one])
            elif glob.has_magic(one):
                # Older versions of `expand_path` take each match for a pattern again.
                for match in self.glob(one, maxdepth=maxdepth):
                    found.add(match)
                    if recursive and maxdepth != 1:
                        found.update(self.find(match, maxdepth and maxdepth - 1, withdirs=True))
            else:
                # As in fsspec, it is enough that one of the paths matches.
                with contextlib.suppress(FileNotFoundError):
                    found.update(self.expand_path(one, recursive, maxdepth))
        if not found:
            raise _error(errno.ENOENT, str(path))
        return sorted(found)

    def _make_parent(self, path: str) -> None:
        if self.auto_mkdir:
            self.makedirs(self._parent(path), exist_ok=True)

    def mv(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **kwargs: Any) -> None:
        """Renames, also between regions; only into another subvolume does it copy.

        Lists and patterns get the targets that ``copy`` would give them. If that would lose one of the files, it raises
        ``ValueError`` and changes nothing.
        """
        path1, path2 = (path if isinstance(path, list) else stringify_path(path) for path in (path1, path2))
        Move(self, maxdepth).run(path1, path2, recursive)

    def copy(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        on_error: str | None = None,
        **kwargs: Any,
    ) -> None:
        skips_missing = recursive if on_error is None else on_error != "raise"

        def copy_one(pair: Pair) -> None:
            try:
                self.cp_file(*pair)
            except FileNotFoundError:
                if not skips_missing:
                    raise

        plan = Recorder(self)
        AbstractFileSystem.copy(plan, path1, path2, recursive, maxdepth, **kwargs)
        sources = [self._strip_protocol(source) for source, _ in plan.pairs]
        targets = [self._strip_protocol(target) for _, target in plan.pairs]
        in_parallel(copy_one, plan.pairs, CALLS_AT_ONCE if are_independent(sources, targets) else 1)

    def put(
        self,
        lpath: Any,
        rpath: Any,
        recursive: bool = False,
        callback: Any = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        plan = Recorder(self)
        AbstractFileSystem.put(plan, lpath, rpath, recursive, maxdepth=maxdepth, **kwargs)
        targets = [self._strip_protocol(target) for _, target in plan.pairs]
        if are_independent([], targets):
            transfer(partial(self.put_file, **kwargs), directories_first(plan.pairs), callback, CALLS_AT_ONCE)
        else:
            transfer(partial(self.put_file, **kwargs), [plan.pairs], callback, 1)

    def get(
        self,
        rpath: Any,
        lpath: Any,
        recursive: bool = False,
        callback: Any = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        plan = Recorder(self)
        AbstractFileSystem.get(plan, rpath, lpath, recursive, maxdepth=maxdepth, **kwargs)
        # A target may also be an open file, which several sources can share.
        targets = [os.path.abspath(target) for _, target in plan.pairs if isinstance(target, str | os.PathLike)]
        is_parallel = len(targets) == len(plan.pairs) and are_independent([], targets)
        transfer(partial(self.get_file, **kwargs), [plan.pairs], callback, CALLS_AT_ONCE if is_parallel else 1)

    def cat(self, path: Any, recursive: bool = False, on_error: str = "raise", **kwargs: Any) -> Any:
        paths = self.expand_path(path, recursive, **kwargs)
        if paths == [self._strip_protocol(path)] and not isinstance(path, list):
            return self.cat_file(paths[0], **kwargs)
        handling = "raise" if on_error == "raise" else "return"
        start, end = kwargs.pop("start", None), kwargs.pop("end", None)
        contents = dict(zip(paths, self.cat_ranges(paths, start, end, on_error=handling, **kwargs), strict=True))
        if on_error == "return":
            return contents
        return {name: content for name, content in contents.items() if not isinstance(content, Exception)}

    def cat_ranges(
        self, paths: Any, starts: Any, ends: Any, max_gap: int | None = None, on_error: str = "return", **kwargs: Any
    ) -> list[bytes | Exception]:
        def cat_one(request: tuple[str, int | None, int | None]) -> bytes | Exception:
            try:
                return self.cat_file(*request, **kwargs)
            except OSError as error:
                if on_error != "return":
                    raise
                return error

        if not isinstance(paths, list):
            raise TypeError(f"cat_ranges takes a list of paths, and not {paths!r}")
        starts = starts if isinstance(starts, list) else [starts] * len(paths)
        ends = ends if isinstance(ends, list) else [ends] * len(paths)
        return in_parallel(cat_one, list(zip(paths, starts, ends, strict=True)))

    def pipe(self, path: Any, value: bytes | None = None, **kwargs: Any) -> None:
        if not isinstance(path, dict):
            super().pipe(path, value, **kwargs)
            return
        at_once = CALLS_AT_ONCE if are_independent([], self._strip_protocol(list(path))) else 1
        in_parallel(lambda name: self.pipe_file(name, path[name], **kwargs), list(path), at_once)

    def cp_file(self, path1: str, path2: str, **kwargs: Any) -> None:
        """Within one group, this copies no data."""
        if not (info := self._info_or_empty(path1)):
            # Also below a file, because a recursive copy skips only this error.
            raise _error(errno.ENOENT, path1)
        if info["type"] == "directory":
            return self.makedirs(path2, exist_ok=True)
        source, _ = self._connection.reader(self._in_volume(path1))
        copy = self._new_file(path2, self._info_or_empty(path2))
        copy.append(source)
        copy.publish(False, None)

    def _new_file(self, path: str, old: dict[str, Any]) -> NewFile:
        if old.get("type") == "directory":
            raise _error(errno.EISDIR, path)
        self._make_parent(path)
        # A private file stays private.
        mode = old["mode"] & 0o777 if old.get("type") == "file" else _masked(0o666)
        return self._connection.new_file(self._in_volume(path), mode)

    def open(self, path: str, mode: str = "rb", *args: Any, **kwargs: Any) -> Any:
        """As in fsspec. With ``if_version``, a write raises ``ESTALE`` unless it replaces that version of the file."""
        if "b" in mode or "r" in mode:
            return super().open(path, mode, *args, **kwargs)
        text = {name: kwargs.pop(name) for name in ("encoding", "errors", "newline") if name in kwargs}
        return TextWriteFile(super().open(path, mode.replace("t", "") + "b", *args, **kwargs), **text)

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | str | None = None,
        autocommit: bool = True,
        if_version: str | None = None,
        **kwargs: Any,
    ) -> ReadFile | WriteFile:
        if mode == "rb":
            buffer_size = max(block_size, 1) if isinstance(block_size, int) else READ_BUFFER_BYTES
            return ReadFile(self, path, if_version, buffer_size)
        if mode not in ("wb", "xb", "ab"):
            raise ValueError(
                f"GlobalFS opens files with r, w, x or a, and not {mode!r}: use a mount to change one in place"
            )
        old, length = self._info_or_empty(path), 0
        if mode == "xb" and old:
            raise _error(errno.EEXIST, path)
        native = self._new_file(path, old)
        if mode == "ab" and old:
            source, old = self._connection.reader(self._in_volume(path))
            native.append(source)
            if_version, length = if_version or old["version"], old["size"]
        file = WriteFile(native, path, mode != "wb", None if if_version is None else _parse_version(if_version), length)
        file.autocommit = autocommit
        return file

    def pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **kwargs: Any) -> None:
        with self.open(path, "xb" if mode == "create" else "wb", **kwargs) as file:
            file.write(value)

    def put_file(
        self, lpath: str, rpath: str, callback: Any = DEFAULT_CALLBACK, mode: str = "overwrite", **kwargs: Any
    ) -> None:
        """With ``mode="create"``, only one of several writers succeeds."""
        if os.path.isdir(lpath):
            return self.makedirs(rpath, exist_ok=mode != "create")
        with open(lpath, "rb") as source:
            callback.set_size(os.fstat(source.fileno()).st_size)
            self.makedirs(self._parent(rpath), exist_ok=True)
            with self.open(rpath, "xb" if mode == "create" else "wb", **kwargs) as target:
                while data := source.read(self.blocksize):
                    target.write(data)
                    callback.relative_update(len(data))

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **kwargs: Any) -> bytes:
        # A buffer of one byte fetches no more than the range.
        with ReadFile(self, path, kwargs.get("if_version"), 1) as file:
            start, end, _ = slice(start, end).indices(file.size)
            file.seek(start)
            return file.read(max(end - start, 0))

    def clock_token(self) -> str:
        """A text for all that this process has seen and written, as from ``globalfs clock get``."""
        return self._connection.clock_token()

    def await_token(self, token: str) -> None:
        """Makes all later reads include what a clock token does."""
        self._connection.await_token(token.strip())

    def snapshots(self) -> list[str]:
        """The names of all snapshots."""
        try:
            return [posixpath.basename(path) for path in self.at(None).ls("/.snapshots")]
        except FileNotFoundError:
            return []

    def at(self, snapshot: str | None) -> GlobalFileSystem:
        """The volume as it was at a snapshot or a time, under its usual paths; the present for ``None``."""
        return type(self)(**{**self._options, "snapshot": snapshot})

    def watch(self, path: str, cursor: str | None = None) -> Feed:
        """The changes below a path in all regions, from now or from a cursor on."""
        return Feed(self._connection, self._strip_protocol(path), cursor)

    def disconnect(self) -> None:
        """Ends this process's session, with its open files. A later call connects again."""
        self._session.close()
