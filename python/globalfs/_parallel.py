"""Overlaps the calls of an operation on many files, which fsspec would make one after the other.

Each call takes at least a round trip. fsspec still decides which calls to make, by running against a stand-in that only
records them. They then run on several threads, unless their order could change the result.
"""

import posixpath
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from fsspec.callbacks import Callback  # type: ignore[import, unused-ignore]

CALLS_AT_ONCE = 64

type Pair = tuple[str, str]


def in_parallel[Item, Result](
    work: Callable[[Item], Result], items: Sequence[Item], at_once: int = CALLS_AT_ONCE
) -> list[Result]:
    """The results in the order of the items. The first error is raised, and cancels the work that has not begun."""
    if len(items) <= 1 or at_once == 1:
        return [work(item) for item in items]
    pool = ThreadPoolExecutor(at_once, "globalfs")
    try:
        results = list(pool.map(work, items, buffersize=4 * at_once))
    except BaseException as error:
        # Ctrl-C must not wait for a region that does not answer.
        pool.shutdown(wait=isinstance(error, Exception), cancel_futures=True)
        raise
    pool.shutdown()
    return results


def ancestors(path: str) -> Iterator[str]:
    while (parent := posixpath.dirname(path)) != path:
        yield parent
        path = parent


def are_independent(sources: Iterable[str], targets: Sequence[str]) -> bool:
    """Whether no copy can change what another one reads or writes."""
    written = set(targets)
    if len(written) < len(targets):
        return False
    made = {above for target in targets for above in ancestors(target)}
    for source in sources:
        if source in written or source in made or not written.isdisjoint(ancestors(source)):
            return False
    return True


class Recorder:
    """Stands in for the file system in fsspec's ``put``, ``get`` and ``copy``, and notes each source with its target."""

    def __init__(self, fs: Any, expand: Callable[..., list[str]] | None = None) -> None:
        self._fs, self._strip_protocol = fs, fs._strip_protocol
        self._expand = expand or fs.expand_path
        self._expanded: list[str] = []
        self._directories: dict[str, bool] = {}
        self.pairs: list[Pair] = []

    def isdir(self, path: str) -> bool:
        """fsspec asks this of all that it has expanded, so the first question gets all answers."""
        if path in self._directories:
            return self._directories[path]
        if path not in self._expanded:
            return bool(self._fs.isdir(path))
        self._directories = dict(zip(self._expanded, in_parallel(self._fs.isdir, self._expanded), strict=True))
        return self._directories[path]

    def expand_path(self, *arguments: Any, **options: Any) -> list[str]:
        self._expanded = self._expand(*arguments, **options)
        return self._expanded

    def cp_file(self, source: str, target: str, **kwargs: Any) -> None:
        self.pairs.append((source, target))

    put_file = get_file = cp_file


class _Stoppable(Callback):  # type: ignore[misc]
    """Passes a file's progress on, and ends its transfer once the whole operation has ended."""

    def __init__(self, callback: Any, has_ended: threading.Event) -> None:
        super().__init__()
        self._callback, self._has_ended = callback, has_ended

    def set_size(self, size: int | None) -> None:
        self._callback.set_size(size)

    def relative_update(self, inc: int = 1) -> None:
        if self._has_ended.is_set():
            raise InterruptedError("the transfer was interrupted")
        self._callback.relative_update(inc)


def transfer(move: Callable[..., None], pairs: Sequence[Pair], callback: Any, at_once: int) -> None:
    """Calls ``put_file`` or ``get_file`` for each pair, and reports the progress as fsspec does."""
    has_ended, counting = threading.Event(), threading.Lock()

    def move_one(pair: Pair) -> None:
        with callback.branched(*pair) as of_file:
            move(*pair, callback=_Stoppable(of_file, has_ended))
        with counting:
            callback.relative_update(1)

    callback.set_size(len(pairs))
    try:
        in_parallel(move_one, pairs, at_once)
    finally:
        has_ended.set()
