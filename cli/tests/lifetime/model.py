"""What the volume must hold. No I/O."""

from dataclasses import dataclass, field
from random import Random

SECRET, PLAIN = b"<marked as secret>", b"<marked as plain>"


@dataclass(frozen=True)
class Doubt:
    """A write that was not acknowledged. Each byte may be old or new; `old` is `None` for a new file."""

    old: bytes | None
    new: bytes

    def admits(self, found: bytes | None) -> bool:
        if found in (self.old, self.new):
            return True
        old = self.old or b""
        if found is None or not len(old) <= len(found) <= len(self.new):
            return False
        return all(byte in pair for byte, pair in zip(found, zip(old.ljust(len(self.new), b"\0"), self.new)))


Tree = dict[str, bytes | Doubt]
Found = dict[str, bytes | OSError]


@dataclass
class Model:
    files: Tree = field(default_factory=dict)
    snapshots: dict[str, Tree] = field(default_factory=dict)

    def sure(self, top: str) -> dict[str, bytes]:
        """The files below `top` whose contents are known."""
        return {top + name: data for name, data in below(self.files, top).items() if isinstance(data, bytes)}

    def replace(self, top: str, tree: Tree) -> None:
        """`tree` is a result of `below`."""
        for name in below(self.files, top):
            del self.files[top + name]
        self.files.update({top + name: data for name, data in tree.items()})


def below(tree: Tree, top: str) -> Tree:
    """What is at or below `top`, by the rest of its path, in a fixed order."""
    return {path.removeprefix(top): tree[path] for path in sorted(tree) if f"{path}/".startswith(f"{top}/")}


def overwritten(old: bytes, offset: int, data: bytes) -> bytes:
    return old[:offset].ljust(offset, b"\0") + data + old[offset + len(data) :]


def content(random: Random, mark: bytes, size: int | None = None) -> bytes:
    """Small enough for the metadata or not, with the mark in each half KiB."""
    size = size or random.randint(*random.choice([(40, 4000), (5000, 60_000), (5000, 60_000), (100_000, 400_000)]))
    return b"".join(mark + random.randbytes(500) for _ in range(size // 500 + 1))[:size]


def differences(expected: Tree, found: Found) -> dict[str, tuple[str, str]]:
    """By path: the kind of difference, and its particulars."""
    wrong = {}
    for path in sorted(expected.keys() | found.keys()):
        wanted, got = expected.get(path), found.get(path)
        if isinstance(got, OSError):
            wrong[path] = "cannot be read", str(got.strerror)
        elif wanted.admits(got) if isinstance(wanted, Doubt) else wanted == got:
            continue
        elif got is None:
            wrong[path] = "is missing", ""
        elif wanted is None:
            wrong[path] = "should not exist", ""
        else:
            data = wanted.new if isinstance(wanted, Doubt) else wanted
            first = next((at for at, (a, b) in enumerate(zip(data, got)) if a != b), min(len(data), len(got)))
            wrong[path] = "has other bytes", f"from offset {first} on; it has {len(got)}, and should have {len(data)}"
    return wrong


def holds_secrets(tree: Tree) -> bool:
    return any(SECRET in (data.new + (data.old or b"") if isinstance(data, Doubt) else data) for data in tree.values())
