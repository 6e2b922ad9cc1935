"""The same random calls on the Python package and on fsspec's local file system."""

import glob
import os
import random
import shutil
from contextlib import suppress
from pathlib import Path

import fsspec
import pytest
from fsspec.implementations.local import LocalFileSystem
from machines import BINARY, run
from seeds import seeds

pytestmark = pytest.mark.long

NAMES = ["a", "b", "a.csv", "f1", "f[1]", "é x"]
PATTERNS = ["*", "*", "*.csv", "**", "*/*", "**/a*", "[ab]", "?", "*/"]
STEPS = 120


class Reference(LocalFileSystem):
    """Local files, with the differences that docs/internals/differences.md lists."""

    cachable, pairs = False, None

    def cp_file(self, path1, path2, **kwargs):
        path1, path2 = self._strip_protocol(path1), self._strip_protocol(path2)
        if self.pairs is not None:
            return self.pairs.append((Path(path1), Path(path2)))
        if not self.exists(path1):
            raise FileNotFoundError(path1)
        with suppress(shutil.SameFileError):
            super().cp_file(path1, path2, **kwargs)

    def cat_file(self, path, start=None, end=None):
        """fsspec fails if the end lies before the start of a short file."""
        return super().cat_file(path)[start:end]

    def put_file(self, path1, path2, mode="overwrite", **kwargs):
        if mode == "create" and self.exists(path2):
            raise FileExistsError(path2)
        super().put_file(path1, path2, **kwargs)

    def expand_path(self, path, recursive=False, maxdepth=None, names_first=False, **kwargs):
        if not names_first:
            return super().expand_path(path, recursive, maxdepth, **kwargs)
        found = set()
        for one in path if isinstance(path, list) else [path]:
            with suppress(FileNotFoundError):
                found.update(super().expand_path([one], recursive, maxdepth, assume_literal=self.exists(one)))
        if not found:
            raise FileNotFoundError(path)
        return sorted(found)

    def rm(self, path, recursive=False, maxdepth=None):
        if is_name(path) and maxdepth is None and (recursive or not self.isdir(path)):
            return super().rm(path, recursive)
        for one in reversed(self.expand_path(path, recursive, maxdepth, names_first=True)):
            (os.rmdir if self.isdir(one) else os.remove)(one)

    def mv(self, path1, path2, recursive=False, maxdepth=None):
        if not is_name(path1) or (maxdepth and self.isdir(path1)):
            return self.move_at_once(self.pairs_of(path1, path2, recursive, maxdepth))
        source, target = Path(path1), Path(path2)
        if source != target and target.is_dir() and (target / source.name).exists():
            return source.rename(target / source.name)
        if source != target and source.is_file() and path2.endswith("/"):
            target.mkdir(parents=True, exist_ok=True)
        super().mv(path1, path2)

    def pairs_of(self, path1, path2, recursive, maxdepth):
        self.pairs = pairs = []
        try:
            self.copy(path1, path2, recursive, maxdepth, on_error="raise", names_first=True)
        finally:
            self.pairs = None
        for source, _ in pairs:
            source.stat()
        if len(set(pairs)) != len(targets := dict(pairs)):
            raise ValueError("a source has two targets")
        if isinstance(path1, list) and (isinstance(path2, list) or not recursive):
            for source, target in sorted(pairs, key=lambda pair: -len(pair[0].parts)):
                for entry in map(Path, self.find(str(source), maxdepth, withdirs=True)):
                    targets.setdefault(entry, target / entry.relative_to(source))
        return targets

    def move_at_once(self, targets):
        """Takes all files out of the tree before it puts any back, so that no order can matter."""
        files = {source: target for source, target in targets.items() if source.is_file()}
        directories = {source: target for source, target in targets.items() if source not in files}
        needed = {*directories.values(), *(above for target in targets.values() for above in target.parents)}
        if any(path.is_file() or path in files.values() for path in needed) or any(map(Path.is_dir, files.values())):
            raise OSError("a file and a directory meet")
        if len(set(files.values())) < len(files):
            raise ValueError("two files have one target")
        for source, target in files.items():
            if source != target and any((target := files.get(target)) == source for _ in files):
                raise ValueError("files swap their places")
        taken = {target: (source.read_bytes(), source.stat().st_mode) for source, target in files.items()}
        for source in files:
            source.unlink()
        for directory in needed:
            directory.mkdir(parents=True, exist_ok=True)
        for target, (content, mode) in taken.items():
            target.write_bytes(content)
            target.chmod(mode)
        for source in sorted(directories.keys() - needed, reverse=True):
            if not any(source.iterdir()):
                source.rmdir()


def is_name(path):
    return isinstance(path, str) and (not glob.has_magic(path) or os.path.exists(path))


class Side:
    """A file system whose paths are below a prefix, and a local directory for what it gets."""

    def __init__(self, fs, prefix, tops, downloads):
        self.fs, self.prefix, self.tops, self.downloads = fs, prefix, tops, downloads

    def inward(self, value):
        if isinstance(value, list):
            return [self.inward(one) for one in value]
        return self.prefix + value if isinstance(value, str) and value.startswith(tuple(self.tops)) else value

    def outward(self, value):
        if isinstance(value, dict) and "mtime" in value:
            is_file = value["type"] == "file"
            return (value["type"], is_file and value["size"], is_file and value["mode"] & 0o777)
        if isinstance(value, dict):
            return {self.outward(key): self.outward(one) for key, one in value.items()}
        if isinstance(value, list | tuple):
            return [self.outward(one) for one in value]
        return value.removeprefix(self.prefix) if isinstance(value, str) else value

    def call(self, name, arguments, options):
        """The result, or the exception."""
        arguments = self.inward(arguments)
        try:
            if name == "get":
                shutil.rmtree(self.downloads, ignore_errors=True)
                self.downloads.mkdir()
                self.fs.get(arguments[0], f"{self.downloads}/{arguments[1]}", **options)
                return Side(LocalFileSystem(), str(self.downloads), [""], None).tree()
            if name == "open":
                with self.fs.open(*arguments[:2]) as file:
                    return file.write(arguments[2])
            result = getattr(self.fs, name)(*arguments, **options)
            if name == "walk":
                result = sorted((path, sorted(directories), sorted(files)) for path, directories, files in result)
            return None if name == "mv" else self.outward(sorted(result) if name == "ls" else result)
        except (OSError, ValueError) as error:
            return error

    def tree(self):
        """The content and mode of each file, and None for each directory."""
        found = {}
        for top in self.tops:
            for path, info in self.fs.find(self.prefix + top, withdirs=True, detail=True).items():
                file = (self.fs.cat_file(path), info["mode"] & 0o777) if info["type"] == "file" else None
                found[path.removeprefix(self.prefix)] = file
        return found


def draw(rng, tops, tree, uploads, content):
    """The name, arguments and options of a call."""

    def path():
        if tree and rng.random() < 0.6:
            return rng.choice(sorted(tree))
        return f"{directory()}/{'/'.join(rng.choices(NAMES, k=rng.choice([1, 1, 2])))}"

    def directory():
        return rng.choice(tops + sorted(path for path, file in tree.items() if not file))

    def entry():
        return next(one for one in iter(path, None) if one not in tops)

    def pattern():
        return f"{directory()}/{rng.choice(PATTERNS)}"

    def sources():
        return rng.choice([entry, pattern, lambda: [rng.choice([entry, entry, pattern])() for _ in range(2)]])()

    def target():
        return rng.choice([path, directory])() + rng.choice(["", "/"])

    def lists():
        files = sorted(path for path, file in tree.items() if file)
        some = [rng.choice(files) if files and rng.random() < 0.7 else entry() for _ in range(rng.randint(1, 3))]
        return [some, rng.sample([*some, entry(), entry()], len(some))]

    depth = {"maxdepth": rng.choice([None, None, None, 1, 2])}
    deep = {"recursive": rng.random() < 0.6, **depth}
    creating = {"mode": rng.choice(["create", "overwrite"])}
    start, end = sorted(rng.choices(range(8), k=2))
    calls = [
        (8, "pipe_file", lambda: [f"{directory()}/{rng.choice(NAMES)}", content], creating),
        (4, "open", lambda: [entry(), rng.choice(["wb", "ab", "xb"]), content], {}),
        (1, "touch", lambda: [entry()], {}),
        (1, "mkdir", lambda: [entry()], {"create_parents": rng.random() < 0.5}),
        (2, "makedirs", lambda: [entry()], {"exist_ok": rng.random() < 0.5}),
        (1, "rmdir", lambda: [entry()], {}),
        (3, "rm", lambda: [sources()], deep),
        (9, "mv", lambda: [sources(), target()], deep),
        (4, "mv", lists, deep),
        (3, "copy", lambda: [sources(), target()], deep),
        (1, "copy", lists, deep),
        (2, "put", lambda: [f"{uploads}/{rng.choice(['', 'a', 'd', 'd/', '*', '**/a*'])}", target()], deep),
        (1, "put_file", lambda: [f"{uploads}/a", entry()], creating),
        (2, "get", lambda: [sources(), rng.choice(["", "new", "new/"])], deep),
        (1, "cat", lambda: [sources()], {}),
        (1, "cat_file", lambda: [path(), *rng.choice([(start, end), (-end, None), (None, -start)])], {}),
        (2, "glob", lambda: [pattern()], depth),
        (1, "find", lambda: [path()], {"withdirs": rng.random() < 0.5, **depth}),
        (1, "walk", lambda: [path()], depth),
        (1, "du", lambda: [path()], {"total": False, **depth}),
        (1, "expand_path", lambda: [sources()], deep),
        (3, rng.choice(["ls", "info", "exists", "isdir", "isfile"]), lambda: [path()], {}),
    ]
    if len(tree) > 40:
        return "rm", [entry()], {"recursive": True}
    [(_, name, arguments, options)] = rng.choices(calls, [call[0] for call in calls])
    return name, arguments(), options


def plant(tree, prefix):
    shutil.rmtree(prefix, ignore_errors=True)
    for name, file in tree.items():
        path = Path(prefix + name)
        (path.parent if file else path).mkdir(parents=True, exist_ok=True)
        if file:
            path.write_bytes(file[0])
            path.chmod(file[1])


def play(seed, ours, theirs, uploads):
    rng, tree = random.Random(seed), {}
    for step in range(STEPS):
        if missing := [top for top in ours.tops if tree.get(top, True)]:
            for side in ours, theirs:
                for top in missing:
                    if top in tree:
                        side.fs.rm_file(side.prefix + top)
                    side.fs.makedirs(side.prefix + top)
            tree = ours.tree()
        name, arguments, options = call = draw(rng, ours.tops, tree, uploads, b"content %d" % step)
        umask = os.umask(rng.choice([0o022, 0o077]))
        try:
            expected, found = theirs.call(*call), ours.call(*call)
        finally:
            os.umask(umask)
        print(f"{name}(*{arguments}, **{options}) -> {found!r}")
        before, tree = tree, ours.tree()
        if not isinstance(expected, Exception):
            assert found == expected
            assert tree == theirs.tree()
            continue
        assert isinstance(found, Exception), f"the reference raises {expected!r}"
        if name == "mv":
            assert {path: file for path, file in tree.items() if file} == {p: f for p, f in before.items() if f}
        elif name != "rm":
            assert tree.keys() >= before.keys()
        if tree != theirs.tree():
            plant(tree, theirs.prefix)


@pytest.mark.timeout(0 if "COMPARE_MINUTES" in os.environ else None)
def test_python_behaves_as_local_files(cluster, tmp_path):
    """The trees are in two regions and a subvolume."""
    fs = fsspec.filesystem("globalfs", config=cluster.machine("client.eu") / "cluster.toml", region="eu")
    team, uploads = cluster.subvolume(), tmp_path / "uploads"
    plant({f"/{name}": (name.encode(), 0o644) for name in ["a", "b", "d/a.csv", "d/e/a"]}, str(uploads))
    try:
        fs.await_token(run(BINARY, "clock", "get", cluster.mount).stdout)
        for seed in seeds([1, 2, 3]):
            tops = [f"{parent}/compare-python" for parent in ("/eu", team, "/us")]
            ours = Side(fs, "", tops, tmp_path / "ours")
            theirs = Side(Reference(auto_mkdir=True), str(tmp_path / "reference"), tops, tmp_path / "theirs")
            play(seed, ours, theirs, uploads)
            fs.rm(list(filter(fs.exists, tops)), recursive=True)
            shutil.rmtree(theirs.prefix)
    finally:
        fs.disconnect()
