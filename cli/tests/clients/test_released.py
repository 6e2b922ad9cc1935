"""Programs that were written for a release of the Python package keep working."""

import inspect
from pathlib import Path

import globalfs

RELEASED = Path(__file__).parents[1] / "released/python.txt"


def accepts_all_calls(new, old):
    """A parameter keeps its name, place and default. Further ones are optional."""
    old, new = old.parameters, new.parameters
    by_place = [[name for name, one in side.items() if one.kind <= one.VAR_POSITIONAL] for side in (old, new)]
    return (
        by_place[1][: len(by_place[0])] == by_place[0]
        and all(name in new and new[name].kind == one.kind for name, one in old.items())
        and all(one.default in (one.empty, ..., new[name].default) for name, one in old.items())
        and all(one.default is one.empty or new[name].default is not one.empty for name, one in old.items())
        and all(
            one.default is not one.empty or one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD)
            for name, one in new.items()
            if name not in old
        )
    )


def test_released_names_and_signatures_stay():
    for line in RELEASED.read_text().splitlines():
        name, _, method = line.partition(".")
        assert name in globalfs.__all__
        if method:
            released = {}
            exec(f"def {method}: pass", {}, released)  # noqa: S102 (a file of this repository)
            [(method, function)] = released.items()
            today = inspect.signature(getattr(getattr(globalfs, name), method))
            assert accepts_all_calls(today, inspect.signature(function)), f"{line} has become {today}"
    fields = inspect.get_annotations(globalfs.Change)
    assert {"kind", "path", "type", "renamed_from", "cursor", "token"} <= fields.keys()


def test_released_attributes_and_keys_stay(cluster):
    fs = globalfs.GlobalFileSystem(cluster.machine("client.eu") / "cluster.toml", "eu")
    path = f"/eu/released-{next(cluster.numbers)}"
    try:
        with fs.open(path, "wb") as file:
            assert (type(file), file.path, file.mode, file.autocommit) == (globalfs.WriteFile, path, "wb", True)
            file.write(b"abc")
        info = fs.info(path)
        kinds = dict.fromkeys(["size", "mode", "uid", "gid", "nlink", "ino"], int)
        kinds |= {"name": str, "type": str, "version": str, "mtime": float, "created": float}
        assert {key: type(info[key]) for key in kinds} == kinds
        with fs.open(path) as file:
            assert (type(file), file.fs, file.path, file.size) == (globalfs.ReadFile, fs, path, 3)
            assert (file.version, file.details) == (info["version"], info)
        assert isinstance(fs.watch(path).cursor, str)
    finally:
        fs.disconnect()
