"""Moves. fsspec's own copies, and then removes whatever the sources match by then, which can be the copies."""

from __future__ import annotations

import errno
import glob
import graphlib
import os
import posixpath
from typing import TYPE_CHECKING, Any

from fsspec import AbstractFileSystem  # type: ignore[import, unused-ignore]

from ._parallel import Recorder, ancestors, in_parallel

if TYPE_CHECKING:
    from ._filesystem import GlobalFileSystem


class Move:
    """One call of ``mv``. It gives every source its target, and checks them all before it changes anything."""

    def __init__(self, fs: GlobalFileSystem, maxdepth: int | None) -> None:
        self._fs, self._maxdepth = fs, maxdepth
        self._targets: dict[str, str] = {}
        self._directories: set[str] = set()

    def run(self, path1: Any, path2: Any, recursive: bool) -> None:
        fs, is_list = self._fs, isinstance(path1, list)
        if not is_list and not isinstance(path2, list) and self._is_one(path1):
            return self._move_one(fs.info(path1)["name"], path2)
        if is_list and isinstance(path2, list) and len(path1) != len(path2):
            raise ValueError(f"mv has {len(path1)} sources and {len(path2)} targets: give each source one target")
        # A move has the same targets as a copy.
        copy = Recorder(fs, fs._expand_names_first)
        AbstractFileSystem.copy(copy, path1, path2, recursive=recursive, maxdepth=self._maxdepth, on_error="raise")
        infos = in_parallel(fs.info, [source for source, _ in copy.pairs])
        for info, (_, target) in zip(infos, copy.pairs, strict=True):
            self._add(info, fs._strip_protocol(target))
        if is_list and (isinstance(path2, list) or not recursive):
            # fsspec has not looked into these directories.
            self._add_entries()
        self._execute()

    def _is_one(self, path: str) -> bool:
        if glob.has_magic(path) and not self._fs.exists(path):
            return False
        return self._maxdepth is None or not self._fs.isdir(path)

    def _move_one(self, source: str, path2: str) -> None:
        fs, target = self._fs, self._fs._strip_protocol(path2)
        if source != target and (fs.isdir(target) or (path2.endswith("/") and not fs.isdir(source))):
            target = posixpath.join(target, posixpath.basename(source))
        if not self._rename(source, target):
            if fs.isdir(source) and fs.isdir(target) and any(fs.scandir(target)):
                raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), target)
            self._add(fs.info(source), target)
            self._add_entries()
            self._execute()

    def _add(self, source: dict[str, Any], target: str) -> None:
        if (other := self._targets.setdefault(source["name"], target)) != target:
            raise ValueError(f"mv cannot move {source['name']} to both {other} and {target}: copy it instead")
        if source["type"] == "directory":
            self._directories.add(source["name"])

    def _add_entries(self) -> None:
        """An entry that has no target of its own follows the nearest directory that has one."""
        for directory in sorted(self._directories, reverse=True):
            for path, info in self._fs.find(directory, self._maxdepth, withdirs=True, detail=True).items():
                if path not in self._targets:
                    self._add(info, posixpath.join(self._targets[directory], posixpath.relpath(path, directory)))

    def _execute(self) -> None:
        rounds = self._checked_files()
        torn = self._torn_directories()
        renamed: set[str] = set()
        emptied = []
        for source in sorted(self._directories):
            if renamed.isdisjoint(ancestors(source)):
                target = self._targets[source]
                is_whole = self._maxdepth is None and source not in torn and target not in torn
                if is_whole and not self._fs.exists(target) and self._rename(source, target):
                    renamed.add(source)
                else:
                    self._make_directory(source, target)
                    emptied.append(source)
        for files in rounds:
            in_parallel(self._move_file, [source for source in files if renamed.isdisjoint(ancestors(source))])
        targets = set(self._targets.values())
        for source in reversed(emptied):
            if source not in targets and not any(self._fs.scandir(source)):
                self._fs.rmdir(source)

    def _move_file(self, source: str) -> None:
        if not self._rename(source, self._targets[source]):
            self._copy_and_remove(source, self._targets[source])

    def _checked_files(self) -> list[list[str]]:
        """All but the directories, in rounds: each file leaves in an earlier one than that which takes its place."""
        fs = self._fs
        sources: dict[str, str] = {}
        for source, target in self._targets.items():
            if source not in self._directories and (other := sources.setdefault(target, source)) != source:
                raise ValueError(f"mv would move both {other} and {source} to {target}: give them different targets")
        for target, is_directory in zip(sources, in_parallel(fs.isdir, list(sources)), strict=True):
            if is_directory:
                raise OSError(errno.EISDIR, os.strerror(errno.EISDIR), target)
        needed = {above for target in self._targets.values() for above in ancestors(target)}
        for path in sorted(needed.union(self._targets[source] for source in self._directories)):
            if path in sources or (fs.exists(path) and not fs.isdir(path)):
                raise OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        waits_for = {source: [target] for target, source in sources.items() if source != target}
        order = graphlib.TopologicalSorter(waits_for)
        try:
            order.prepare()
        except graphlib.CycleError as error:
            circle = ", ".join(error.args[1][1:])
            raise ValueError(f"mv would move {circle} onto each other: move one to another name first") from None
        rounds = []
        while ready := order.get_ready():
            rounds.append([path for path in ready if path in waits_for])
            order.done(*ready)
        return rounds

    def _torn_directories(self) -> set[str]:
        """The sources and targets for which one rename would not do, because entries come or go by themselves."""
        torn = self._directories.intersection(self._targets.values())
        for source, target in self._targets.items():
            (source_parent, source_name), (target_parent, target_name) = map(posixpath.split, (source, target))
            if source_name != target_name or self._targets.get(source_parent) != target_parent:
                torn.update(ancestors(source), ancestors(target))
        return torn

    def _rename(self, source: str, target: str) -> bool:
        """False at the border of a subvolume."""
        fs = self._fs
        fs._make_parent(target)
        try:
            fs._connection.rename(fs._in_volume(source), fs._in_volume(target))
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            return False
        return True

    def _make_directory(self, source: str, target: str) -> None:
        fs = self._fs
        fs.makedirs(fs._parent(target), exist_ok=True)
        if not fs.isdir(target):
            # Its owner must be able to fill it.
            fs._connection.mkdir(fs._in_volume(target), fs.info(source)["mode"] & 0o1777 | 0o700)

    def _copy_and_remove(self, source: str, target: str) -> None:
        fs = self._fs
        reader, info = fs._connection.reader(fs._in_volume(source))
        copy = fs._connection.new_file(fs._in_volume(target), info["mode"] & 0o777)
        copy.append(reader)
        copy.publish(False, None)
        if fs.info(source)["version"] != info["version"]:
            raise OSError(errno.ESTALE, f"The file stays, because it changed while it was copied to {target}", source)
        fs.rm_file(source)
