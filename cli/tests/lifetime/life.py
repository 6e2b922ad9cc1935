"""The state of one life, and the checks that all steps share."""

import os
import time
from collections.abc import Callable, Container
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random

from . import protections
from .cluster import TEAM, Cluster
from .failures import Failure, Rule
from .machines import Machine
from .model import PLAIN, SECRET, Found, Model, Tree, below, content, differences
from .protections import Protection, Protections
from .services import Mount, Node

# The directories in which people work. Any of them may become a subvolume, move to another group or get a policy.
AREAS = ["/us/work", "/ap/work", "/eu/orders", "/eu/vault", TEAM]
EXPORTS = "/eu/exports"
QUOTA = "256MiB"


class Life:
    def __init__(self, cluster: Cluster) -> None:
        self.site = cluster.site
        self.cluster = cluster
        self.model = Model()
        # Each step gets its own, so that it draws the same whatever the others have drawn.
        self.random = Random(0)
        self.protections: Protections = {}
        # Copies of the nodes' machines.
        self.image: list[Node] = []
        # Some tree is to outlive its region, so a rename may be refused.
        self.has_borders = False
        self.step = ""
        self.failures: list[tuple[str, Failure]] = []

    @property
    def operator(self) -> Machine:
        return self.cluster.operator

    def report(self, failure: Failure) -> None:
        """For a failure after which the life can go on, and perhaps find more."""
        self.site.note(f"FAILED: {failure}")
        self.failures.append((self.step, failure))

    def serve(self) -> None:
        self.cluster.serve(self.random)

    def has(self, kind: str, area: str, detail: str = "") -> bool:
        return Protection(kind, area, detail) in self.protections

    def content(self, path: str, size: int | None = None) -> bytes:
        is_secret = self.has("encryption", area_of(path))
        return content(self.random, SECRET if is_secret else PLAIN, size)

    def new_path(self, area: str) -> str:
        return area + self.random.choice(["/", "/a/", "/a/", "/b/"]) + self.cluster.fresh("file")

    def mount_for(self, area: str = "") -> Mount:
        """A mount that shows the area, and all that was acknowledged."""
        name = self.random.choice(["call", "fsync"] + ["tenant"] * 2 * (area == TEAM))
        self.cluster.mounts[name].catch_up()
        return self.cluster.mounts[name]

    # Rule 1

    def compare(self, what: str, expected: Tree, found: Found, rule: Rule = Rule.KEPT) -> list[str]:
        """Reports the paths that differ, and returns them."""
        wrong = differences(expected, found)
        for kind in sorted({kind for kind, _ in wrong.values()}):
            lines = [f"{path} {kind} {how}" for path, (its, how) in wrong.items() if its == kind]
            self.report(Failure(rule, f"{what} {kind}", "\n".join([*lines[:5], f"({len(lines)} in all)"])))
        return list(wrong)

    def check_tree(self, top: str, mount: Mount | None = None, rule: Rule = Rule.KEPT) -> None:
        """Removes what it has reported, so that each loss is reported once."""
        mount = mount or self.mount_for()
        expected = {top + name: data for name, data in below(self.model.files, top).items()}
        for path in self.compare("a file", expected, read_tree(mount.local(top), top), rule):
            self.model.files.pop(path, None)
            with suppress(OSError):
                mount.local(path).unlink()
            mount.catch_up()

    def check_all(self, rule: Rule = Rule.KEPT, *, may_lack_past: bool = False) -> None:
        """Reads the present and all snapshots, past every cache."""
        cached = self.cluster.cache and self.cluster.cache.region
        with self.cluster.visit(self.random.choice([one for one in self.cluster.regions() if one != cached])) as mount:
            self.check_tree("", mount, rule)
            for name, tree in list(self.model.snapshots.items()):
                top = mount.local(f"/.snapshots/{name}")
                found = read_tree(top, "")
                lost = {path for path, data in found.items() if may_lack_past and isinstance(data, OSError)}
                tree = {path: data for path, data in tree.items() if path not in lost}
                found = {path: data for path, data in found.items() if path not in lost}
                if not top.exists():
                    self.report(Failure(rule, "a snapshot is missing", name))
                    del self.model.snapshots[name]
                elif self.compare("a snapshot's file", tree, found, rule):
                    del self.model.snapshots[name]

    # Rule 3

    def check_secrets(self) -> None:
        caches = [machine.folder / "cache" for machine in self.site.machines]
        for place, folders in [("bucket", [self.site.root / "buckets"]), ("cache", caches)]:
            if leaks := [file for folder in folders for file in files_with(SECRET, folder)]:
                raise Failure(Rule.PROTECTED, f"a {place} has bytes of an encrypted subvolume", str(leaks[0]))

    def check_protections(self, intended: Container[str]) -> None:
        before, said = self.protections, self.site.said

        def weakened() -> list[Protection]:
            self.protections = protections.observe(self.operator)
            return [
                one
                for one, strength in before.items()
                if protections.strength_of(one, self.protections) < strength
                and one.kind not in intended
                and not protections.is_mentioned(one, strength, said)
            ]

        if weakened():
            # A command may have read a replica that lags.
            self.cluster.await_replicas()
            for one in {one.kind: one for one in weakened()}.values():
                details = (
                    f"{' '.join(one).strip()}: from {before[one]} to {self.protections.get(one, 0)}\n{said[-600:]}"
                )
                self.report(Failure(Rule.PROTECTED, f"{one.kind} weakened without a word", details))

    # Waiting

    def await_copies(self) -> None:
        self.operator.insist("data status", "--wait")

    def age_blobs(self) -> None:
        """As if days had passed, so that the sweep takes whatever it thinks is stray."""
        self.site.note("all blobs are dated two days back")
        then = time.time() - 2 * 86400
        for blob in self.cluster.blobs():
            with suppress(FileNotFoundError):
                os.utime(blob, (then, then))


@dataclass(frozen=True)
class Step:
    play: Callable[[Life], None]
    # How often it is drawn, relative to the others of its module.
    weight: float
    # It waits for timeouts, so a short life leaves it out.
    is_slow: bool
    # The kinds of protections that it is meant to lower.
    lowers: tuple[str, ...]
    # A cluster of `setup` has no need of it.
    is_by_hand: bool


STEPS: dict[str, Step] = {}


def step(
    weight: float = 1, *, is_slow: bool = False, lowers: tuple[str, ...] = (), is_by_hand: bool = False
) -> Callable[[Callable[[Life], None]], Callable[[Life], None]]:
    def register(play: Callable[[Life], None]) -> Callable[[Life], None]:
        STEPS[play.__name__] = Step(play, weight, is_slow, lowers, is_by_hand)
        return play

    return register


def area_of(path: str) -> str:
    return "/".join(path.split("/")[:3])


def read_tree(folder: Path, name: str) -> Found:
    """The files at or below `folder`, whose own path is given as `name`."""
    try:
        if not folder.is_dir():
            return {name: folder.read_bytes()}
        entries = [entry for entry in os.listdir(folder) if not entry.startswith(".globalfs-")]
    except FileNotFoundError:
        return {}
    except OSError as error:
        return {name: error}
    return {path: data for entry in entries for path, data in read_tree(folder / entry, f"{name}/{entry}").items()}


def files_with(mark: bytes, folder: Path) -> list[Path]:
    found = []
    for parent, _, names in os.walk(folder):
        for name in names:
            # Collectors and caches delete meanwhile.
            with suppress(FileNotFoundError):
                if mark in Path(parent, name).read_bytes():
                    found.append(Path(parent, name))
    return found
