"""Overlaps the calls of an operation on many files, which fsspec would make one after the other.

Each call takes at least a round trip. fsspec still decides which calls to make, by running against a stand-in that only
records them. They then run on several threads, unless their order could change the result.
"""

import contextlib
import os
import posixpath
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from fsspec.callbacks import Callback  # type: ignore[import, unused-ignore]

CALLS_AT_ONCE = 64

type Pair = tuple[str, str]


def in_parallel[Item, Result](
    work: Callable[[Item], Result], items: Sequence[Item], at_once: int = CALLS_AT_ONCE
) -> list[Result]:
    """The results in the order of the items. The first error is raised, and cancels the work that has not begun."""
    # The pools of `concurrent.futures` refuse work once the main thread has ended, which is when programs save their last
    # results. So the caller works too, and any threads that can still be started help it.
    waiting = deque(range(len(items)))
    results: dict[int, Result] = {}
    errors: dict[int, Exception] = {}

    def work_off() -> None:
        while True:
            try:
                index = waiting.popleft()
            except IndexError:
                return
            try:
                results[index] = work(items[index])
            except Exception as error:  # noqa: BLE001
                errors[index] = error
                waiting.clear()

    helpers: list[threading.Thread] = []
    try:
        with contextlib.suppress(RuntimeError):
            while len(waiting) > 1 and len(helpers) + 1 < at_once:
                helper = threading.Thread(target=work_off, name="globalfs")
                helper.start()
                helpers.append(helper)
        work_off()
        for helper in helpers:
            helper.join()
    finally:
        # After Ctrl-C, which does not wait for the helpers.
        waiting.clear()
    if errors:
        raise errors[min(errors)]
    return [results[index] for index in range(len(items))]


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


def directories_first(pairs: Sequence[Pair]) -> list[list[Pair]]:
    """Rounds in which each local directory is put before what it contains, which would otherwise make it on its way."""
    levels: dict[int, list[Pair]] = {}
    files = []
    for source, target in pairs:
        if os.path.isdir(source):
            levels.setdefault(target.count("/"), []).append((source, target))
        else:
            files.append((source, target))
    return [*(levels[depth] for depth in sorted(levels)), files]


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


def transfer(move: Callable[..., None], rounds: Sequence[Sequence[Pair]], callback: Any, at_once: int) -> None:
    """Calls ``put_file`` or ``get_file`` for each pair, round by round, and reports the progress as fsspec does."""
    has_ended, counting = threading.Event(), threading.Lock()

    def move_one(pair: Pair) -> None:
        with callback.branched(*pair) as of_file:
            move(*pair, callback=_Stoppable(of_file, has_ended))
        with counting:
            callback.relative_update(1)

    callback.set_size(sum(map(len, rounds)))
    try:
        for pairs in rounds:
            in_parallel(move_one, pairs, at_once)
    finally:
        has_ended.set()
