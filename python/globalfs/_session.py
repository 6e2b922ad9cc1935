"""One connection for each process and set of options.

fsspec makes a file system for every thread, and they must see each other's writes. A child process cannot use its
parent's connection, and must not see an older state, so it connects anew and waits for the parent's clock token.
"""

import contextlib
import multiprocessing.util
import os
import threading
from dataclasses import dataclass

from ._native import Connection


@dataclass(frozen=True)
class Settings:
    config: str
    region: str
    identity: str | None
    deadline: float | None
    memory: int | None
    linearizable: bool


class Session:
    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._lock = threading.Lock()
        self._connection: Connection | None = None
        # The states that the next call must include.
        self._awaited: list[str] = []
        self._tokens_at_fork: list[str] = []

    def connection(self) -> Connection:
        with self._lock:
            if self._connection is None:
                self._connection = Connection(self._settings, os.geteuid(), os.getegid(), os.getgroups())
                # Unlike atexit, this also runs in the workers of multiprocessing.
                multiprocessing.util.Finalize(None, self.close, exitpriority=-100)
            while self._awaited:
                self._connection.await_token(self._awaited[-1])
                self._awaited.pop()
            return self._connection

    def tokens(self) -> list[str]:
        """All that this process has seen, or has been told to see."""
        awaited, connection = list(self._awaited), self._connection
        return [*awaited, connection.clock_token()] if connection else awaited

    def expect(self, tokens: list[str]) -> None:
        with self._lock:
            self._awaited = list(dict.fromkeys(self._awaited + tokens))

    def close(self) -> None:
        with self._lock:
            self._awaited, connection, self._connection = self.tokens(), self._connection, None
        # Nothing is lost: the nodes end a silent session themselves.
        with contextlib.suppress(OSError):
            if connection:
                connection.close()

    def before_fork(self) -> None:
        self._tokens_at_fork = self.tokens()

    def after_fork_in_child(self) -> None:
        self._lock, self._connection, self._awaited = threading.Lock(), None, self._tokens_at_fork


_sessions: dict[Settings, Session] = {}


def session_for(settings: Settings) -> Session:
    new = Session(settings)
    if (session := _sessions.setdefault(settings, new)) is new:
        os.register_at_fork(before=new.before_fork, after_in_child=new.after_fork_in_child)
    return session
