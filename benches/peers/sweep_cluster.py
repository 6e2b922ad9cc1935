"""A cluster of two regions with one tree of files, on which `sweep.py` times each feature."""

import contextlib
import os
import random
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from figures import long_run
from processes import run, start, wait_for

# Empty, inline, for the log, one blob, and several blocks. Every 40th file is larger still, and has two blobs.
SIZES = [0, 300, 300, 9_000, 9_000, 9_000, 90_000, 90_000, 700_000]
LARGE_SIZE, FILES_PER_LARGE = 5_000_000, 40
FILES_PER_DIRECTORY = 7
SEED = 1


def make_tree(top: Path, count: int) -> None:
    """Files of mixed sizes in directories of uneven depth."""
    chance = random.Random(SEED)
    directories = [top]
    top.mkdir(parents=True)
    for number in range(count):
        if number % FILES_PER_DIRECTORY == 0:
            directories.append(chance.choice(directories) / f"d{number}")
            directories[-1].mkdir()
        size = LARGE_SIZE if number % FILES_PER_LARGE == 0 else chance.choice(SIZES)
        (chance.choice(directories) / f"f{number}").write_bytes(chance.randbytes(size))


@dataclass
class Site:
    """The users of one region. Their files live in the region `near`, of which `far` has no replica."""

    binary: Path
    directory: Path
    region: str
    # The files that are copied in, and their number.
    source: Path
    count: int

    @property
    def config(self) -> Path:
        return self.directory / "up/cluster.toml"

    @property
    def root(self) -> Path:
        """The volume, as this region's first mount shows it."""
        return self.directory / "up/mnt" / self.region

    def command(self, *arguments: object) -> str:
        return long_run(self.binary, "--config", self.config, *arguments)

    def store(self, name: str) -> Path:
        """Copies the source into the volume from the near region, and returns its path in this region's mount."""
        self.command("copy", "--region", "near", self.source, f"globalfs:/near/{name}")
        self.command("sync", self.root)
        return self.root / "near" / name

    @contextlib.contextmanager
    def new_mount(self, options: str = "") -> Iterator[Path]:
        """Yields the near region's directory in a mount with empty caches."""
        point, cache = self.directory / "mount", self.directory / "cache"
        point.mkdir(exist_ok=True)
        options = f"cache_dir={cache},log={self.directory}/mount.log,{options}".rstrip(",")
        self.command("mount", "--region", self.region, "-o", options, point)
        yield point / "near"
        run(self.binary, "umount", point)
        shutil.rmtree(cache, ignore_errors=True)


@contextlib.contextmanager
def started(binary: Path, directory: Path, region: str, count: int, round_trip_ms: int) -> Iterator[Site]:
    site = Site(binary, directory, region, directory / "source", count)
    make_tree(site.source, count)
    wan = directory / "wan"
    wan.write_text(f"regions near far\nrtt near far {round_trip_ms}ms\n")
    options = ["--data", directory / "up", "--regions", "near,far", "--no-follow", "--wan", wan, "-o", "cache_size=0"]
    cluster = start(directory / "up.log", binary, "up", *options)
    wait_for("the cluster", lambda: "ready:" in (directory / "up.log").read_text())
    # Commands and the Python package then are in that region.
    os.environ.update(GLOBALFS_CONFIG=str(site.config), GLOBALFS_REGION=region)
    yield site
    del os.environ["GLOBALFS_CONFIG"], os.environ["GLOBALFS_REGION"]
    cluster.terminate()
    cluster.wait()
    shutil.rmtree(directory)
