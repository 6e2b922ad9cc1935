"""What a life can find, and waiting for conditions."""

import time
from collections.abc import Callable
from enum import Enum

# Seconds. Only a failing life waits so long, so it can allow for a machine that is overloaded.
PATIENCE = 180.0


class Rule(Enum):
    KEPT = "rule 1, what was acknowledged is there"
    FORETOLD = "rule 2, a check that passes holds"
    PROTECTED = "rule 3, protections stay"
    FREED = "rule 4, room comes back"
    WORKS = "the manual's steps work"


class Failure(Exception):
    """`kind` is free of paths and numbers, so that the failures of many lives can be grouped by it."""

    def __init__(self, rule: Rule, kind: str, details: str = "") -> None:
        super().__init__(f"{rule.value}: {kind}\n{details}".rstrip())
        self.rule, self.kind = rule, kind


class Ended(Exception):
    """The life cannot go on after the failures that it has reported."""


def within[T](seconds: float, check: Callable[[], T]) -> T:
    """Returns the first true result, or the last one."""
    deadline, pause = time.monotonic() + seconds, 0.05
    while not (found := check()) and time.monotonic() < deadline:
        time.sleep(pause)
        pause = min(2 * pause, 1.0)
    return found


def eventually(what: str, check: Callable[[], object], seconds: float = PATIENCE) -> None:
    if not within(seconds, check):
        raise Failure(Rule.WORKS, f"waited in vain for {what}")
