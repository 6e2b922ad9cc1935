"""The workloads of `./x peers contents` that stand for the jobs of a training cluster."""

import itertools
import mmap
import os
import random
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from access_patterns import KIB, Rows, pieces, read_files, verify, write_files
from processes import run
from s3_systems import MIB, GlobalFS, System

PICTURE_BYTES = 110 * KIB
PYTHON = "/usr/bin/python3"
IMPORTS = "import argparse, asyncio, csv, decimal, http.server, json, multiprocessing.pool, sqlite3, tarfile, unittest"


def in_threads(threads: int, work: Callable[[list[str]], None], names: Iterable[str]) -> None:
    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(work, ([name] for name in names)))


def environment(system: System, _scale: float) -> Rows:
    """The standard library of the system's Python."""
    archive = system.directory / "environment.tar"
    library = Path(run(PYTHON, "-c", "import sysconfig; print(sysconfig.get_path('stdlib'), end='')"))
    run("tar", "--create", "--file", archive, "--exclude=config-*", "--directory=/usr", library.relative_to("/usr"))

    def tar(action: str, root: Path) -> None:
        run("tar", action, "--file", archive, "--directory", root)

    def import_modules(root: Path) -> None:
        run("env", f"PYTHONHOME={root}", PYTHON, "-B", "-S", "-c", IMPORTS)

    yield "unpack a Python environment", system.measure(partial(tar, "--extract"))
    yield "import from it on a new machine", system.measure(import_modules)
    yield "compare it with its archive", system.measure(partial(tar, "--compare"))

    def unpack_and_commit(root: Path) -> None:
        (root / "second").mkdir()
        tar("--extract", root / "second")
        run("sync", root / "second")

    if isinstance(system, GlobalFS):
        yield "unpack and commit it with `durability=fsync`", system.measure(unpack_and_commit, "durability=fsync")


def store_pictures(top: str, classes: int, count: int, root: Path) -> None:
    for number in range(classes):
        (root / f"{top}/{number}").mkdir(parents=True)
    names = (f"{top}/{number % classes}/{number}" for number in range(count))
    in_threads(16, partial(write_files, size=PICTURE_BYTES, root=root), names)


def read_pictures(top: str, count: int, root: Path) -> None:
    listed = sorted(f"{folder}/{name}" for folder, _, files in os.walk(root / top) for name in files)
    share = random.Random(4).sample(listed, count)
    in_threads(8, partial(read_files, ranges=pieces(0, PICTURE_BYTES), root=root), share)


def pictures(system: System, scale: float) -> Rows:
    classes = round(100 * scale)
    count = 40 * classes
    epoch = partial(read_pictures, "pictures", count)
    quarter = partial(read_pictures, "pictures", count // 4)

    yield f"16 threads store {count:,} pictures", system.measure(partial(store_pictures, "pictures", classes, count))
    yield "an epoch, shuffled", system.measure(epoch)
    yield "one machine's quarter of it", system.measure(quarter)

    system.measure(partial(store_pictures, "spread", 10 * classes, count))
    yield f"an epoch over {10 * classes:,} directories", system.measure(partial(read_pictures, "spread", count))

    if isinstance(system, GlobalFS):
        with system.from_another_region():
            yield "that quarter from a far bucket", system.measure(quarter)
            yield "the epoch from a far bucket", system.measure(epoch)


def model(system: System, scale: float) -> Rows:
    size = round(48 * scale) * 16 * MIB
    system.measure(partial(write_files, ["model"], size))

    def load(tensor: int, share: int, root: Path) -> None:
        starts = list(range(0, size, tensor))
        random.Random(5).shuffle(starts)
        with open(root / "model", "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as mapping:
            for offset, length in itertools.chain.from_iterable(pieces(start, start + share) for start in starts):
                verify(root / "model", offset, length, mapping[offset : offset + length])

    def save(root: Path) -> None:
        in_threads(8, partial(write_files, size=size // 8, root=root), (f"rank-{rank}" for rank in range(8)))

    yield f"map a model of {size // MIB} MiB, and load it in order", system.measure(partial(load, size, size))
    yield "load its tensors of 8 MiB in another order", system.measure(partial(load, 8 * MIB, 8 * MIB))
    yield "load one rank's eighth of tensors of 16 MiB", system.measure(partial(load, 16 * MIB, 2 * MIB))
    yield "8 ranks save a checkpoint", system.measure(save)


def samples(system: System, scale: float) -> Rows:
    """A machine's share of the samples in one large shard."""
    size = round(512 * scale) * MIB
    system.measure(partial(write_files, ["samples"], size))

    def read(length: int, starts: list[int], root: Path) -> None:
        read_files(["samples"], [piece for start in starts for piece in pieces(start, start + length)], root)

    for length in (100_000, 1_000_000, 3_000_000, 10_000_000):
        starts = range(0, size - length, length)
        chosen = random.Random(6).sample(starts, min(round(800 * scale), len(starts) // 5))
        row = f"shuffled samples of {length / 1e6:g} MB, {len(chosen) * length / MIB:.0f} MiB in all"
        yield row, system.measure(partial(read, length, chosen))
        if isinstance(system, GlobalFS):
            with system.from_another_region():
                yield f"{row}, from a far bucket", system.measure(partial(read, length, chosen))


def epochs(system: System, scale: float) -> Rows:
    """A data set that is a quarter larger than the disk cache."""
    if not isinstance(system, GlobalFS):
        return
    size = 8 * MIB
    names = [f"epochs-{number:03}" for number in range(round(80 * scale))]
    system.measure(partial(write_files, names, size))

    def epoch(chance: random.Random | None, root: Path) -> None:
        for name in chance.sample(names, len(names)) if chance else names:
            read_files([name], pieces(0, size), root)
            with open(root / name, "rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    for order, chance in {"in order": None, "shuffled": random.Random(7)}.items():
        with system.mounted(f"cache_size={len(names) * size * 4 // 5}B") as (root, _):
            costs = [system.cost(partial(epoch, chance, root)) for _ in range(3)]
        yield f"third epoch over {len(names) * size // MIB} MiB {order}, with a cache for 80 %", costs[-1]


WORKLOADS: dict[str, Callable[[System, float], Rows]] = {
    workload.__name__: workload for workload in (environment, pictures, model, samples, epochs)
}
