"""Lists a whole tree with one wait for each of its levels, where fsspec's ``find`` would wait for each directory."""

from typing import Any

from fsspec import AbstractFileSystem  # type: ignore[import, unused-ignore]

from ._parallel import in_parallel


def skip_missing(error: OSError) -> None:
    """Handles the errors of a walk. Unlike fsspec's, raises if a region does not answer: a dataset would lack files."""
    if not isinstance(error, FileNotFoundError | NotADirectoryError):
        raise error


class ListedTree:
    """Stands in for the file system in fsspec's ``find``, with listings that were read beforehand."""

    def __init__(self, fs: Any, top: str, maxdepth: int | None) -> None:
        self._fs = fs
        self._strip_protocol, self.info, self.isdir, self.isfile = fs._strip_protocol, fs.info, fs.isdir, fs.isfile
        self._listings: dict[str, list[dict[str, Any]] | OSError] = {}

        level, depth = [fs._strip_protocol(top)], 1
        while level and (maxdepth is None or depth <= maxdepth):
            listings = in_parallel(self._list, level)
            self._listings.update(zip(level, listings, strict=True))
            entries = [entry for listing in listings if isinstance(listing, list) for entry in listing]
            level = [entry["name"] for entry in entries if entry["type"] == "directory"]
            depth += 1

    def _list(self, path: str) -> list[dict[str, Any]] | OSError:
        try:
            return list(self._fs.ls(path, detail=True))
        except OSError as error:
            return error

    def ls(self, path: str, **kwargs: Any) -> list[dict[str, Any]]:
        listing = self._listings.pop(path)
        if isinstance(listing, OSError):
            raise listing
        return listing

    def walk(
        self, path: str, maxdepth: int | None = None, topdown: bool = True, on_error: Any = None, **kwargs: Any
    ) -> Any:
        return AbstractFileSystem.walk(self, path, maxdepth, topdown, on_error or skip_missing, **kwargs)
