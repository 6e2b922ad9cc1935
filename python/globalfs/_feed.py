"""The changes of a tree, in their order."""

import errno
import posixpath
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Literal, Self

from ._native import Connection

ChangeKind = Literal["created", "removed", "renamed", "content", "attributes"]

_CAUSES = {
    errno.EOPNOTSUPP: "The feed needs history: run `globalfs history on`",
    errno.ESTALE: "The cursor is older than the window of history: list the tree, and watch without a cursor",
    errno.EINVAL: "The path is not valid, or the cursor is from another path or cluster",
}


@contextmanager
def _explained() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        error.strerror = _CAUSES.get(error.errno or 0, error.strerror)
        raise


@dataclass(frozen=True)
class Change:
    """A difference between two consistent states of a tree."""

    kind: ChangeKind
    path: str
    type: str
    """As in ``info``: file, directory, link or other."""
    renamed_from: str | None
    cursor: str
    """Resumes the feed after this change."""
    token: str
    """A client that has waited for this clock token sees the change."""


class Feed:
    """An endless iterator of changes. After a ``TimeoutError``, it goes on without a gap."""

    def __init__(self, connection: Connection, path: str, cursor: str | None) -> None:
        self._path = path
        self._waiting: deque[Change] = deque()
        with _explained():
            self._native, cursor = connection.watch(path, cursor)
        self.cursor = cursor
        """Resumes the feed after all that it has returned."""

    def poll(self) -> list[Change]:
        """Returns the next changes, or none if about a second passes without any."""
        self._fetch()
        return [next(self) for _ in range(len(self._waiting))]

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        while not self._waiting:
            self._fetch()
        change = self._waiting.popleft()
        self.cursor = change.cursor
        return change

    def _fetch(self) -> None:
        if self._waiting:
            return
        with _explained():
            events, end, token = self._native.next()
        for kind, path, file_type, old, cursor in events:
            renamed_from = None if old is None else self._absolute(old)
            self._waiting.append(Change(kind, self._absolute(path), file_type, renamed_from, cursor, token))
        if not events:
            self.cursor = end

    def _absolute(self, path: str) -> str:
        return posixpath.join(self._path, path) if path else self._path
