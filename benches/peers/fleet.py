#!/usr/bin/env python3
"""Measures what it costs when 50 mounts load one file at once, with and without `share_cache`.

The file has 256 MiB, and is on an S3 server with a cloud's delays. Every byte is compared. Needs root. Everything runs
in namespaces of its own, and is gone afterwards.
"""

import argparse
import contextlib
import dataclasses
import json
import mmap
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import s3_options
from access_patterns import cpu_seconds, pieces, read_files, verify, write_files
from processes import run, start, tell, wait_for
from s3_systems import MIB, PREFETCH_SECONDS, GlobalFS

EXAMPLES = """examples:
  ./x peers fleet                           about five minutes
  ./x peers fleet --only cpu --scale 4      one sender and one receiver, with 1 GiB"""

NAME = "model"
MOUNTS = 50
KILLED = 5
SHARING = "share_cache=on"


@dataclasses.dataclass
class Load:
    """One row."""

    seconds: float
    # The bytes that the S3 server has sent, over those of the file.
    times_fetched: float
    # Of all mounts and cache nodes together, for each GiB that a program has read.
    cpu_seconds: float

    def __str__(self) -> str:
        return f"{self.seconds:.1f}, {self.times_fetched:.2f}, {self.cpu_seconds:.2f}"


@dataclasses.dataclass
class Mount:
    point: Path
    keeper: int
    worker: int

    def kill(self) -> None:
        """The keeper dies first, because it would replace the worker."""
        for pid in (self.keeper, self.worker):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


Rows = Iterator[tuple[str, Load]]
Reader = Callable[[int, Path], None]


@contextlib.contextmanager
def mounted(system: GlobalFS, count: int, options: str) -> Iterator[list[Mount]]:
    """Mounts with empty disk caches."""
    folder = Path(tempfile.mkdtemp(prefix="fleet-", dir=system.directory))
    mounts = []
    for number in range(count):
        point = folder / str(number)
        point.mkdir()
        arguments = ["mount", "--foreground", "--region", system.region, "-o", f"cache_dir={point}.cache,{options}"]
        log = folder / f"{number}.log"
        # The node and the S3 server would have machines of their own, and must not starve among hundreds of threads.
        keeper = start(log, "nice", system.binary, "--config", system.config, *arguments, point).pid
        wait_for(f"the mount at {point}", partial(is_ready, log))
        mounts.append(Mount(point, keeper, int(run("pgrep", "--parent", keeper))))

    yield mounts
    for mount in mounts:
        mount.kill()
        run("umount", "--lazy", mount.point)
    shutil.rmtree(folder, ignore_errors=True)


def is_ready(log: Path) -> bool:
    return "ready {" in log.read_text()


def read(size: int, root: Path) -> None:
    read_files([NAME], pieces(0, size), root)


def read_mapped(size: int, root: Path) -> None:
    with open(root / NAME, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapping:
        for offset, length in pieces(0, size):
            verify(root / NAME, offset, length, mapping[offset : offset + length])


def load(system: GlobalFS, size: int, mounts: list[Mount], reader: Reader, killed: int = 0, sender: int = 0) -> Load:
    """Reads the file in all mounts at once. The first `killed` of them die when a third of it has been fetched."""
    survivors = mounts[killed:]
    pids = [mount.worker for mount in survivors] + ([sender] if sender else [])
    os.sync()
    fetched_before = system.totals()["bytes"]
    cpu_before = sum(map(cpu_seconds, pids))
    began = time.monotonic()

    with ProcessPoolExecutor(len(mounts), initializer=partial(os.nice, 10)) as pool:
        reads = [pool.submit(reader, size, mount.point / system.region) for mount in mounts]
        if killed:
            wait_for("a third of the file", lambda: system.totals()["bytes"] - fetched_before > size / 3)
        for mount in mounts[:killed]:
            mount.kill()
        for one in reads[killed:]:
            one.result()

    seconds = time.monotonic() - began
    time.sleep(PREFETCH_SECONDS)
    cpu = sum(map(cpu_seconds, pids)) - cpu_before
    return Load(seconds, (system.totals()["bytes"] - fetched_before) / size, cpu / (len(survivors) * size / MIB / 1024))


def alone(system: GlobalFS, size: int) -> Rows:
    with mounted(system, MOUNTS, "share_cache=off") as mounts:
        yield f"{MOUNTS} mounts read, without sharing", load(system, size, mounts, read)


def together(system: GlobalFS, size: int) -> Rows:
    with mounted(system, MOUNTS, SHARING) as mounts:
        yield f"{MOUNTS} mounts read", load(system, size, mounts, read)
    with mounted(system, MOUNTS, SHARING) as mounts:
        yield "the same through `mmap`", load(system, size, mounts, read_mapped)


def killed(system: GlobalFS, size: int) -> Rows:
    with mounted(system, MOUNTS, SHARING) as mounts:
        yield f"{KILLED} of them are killed", load(system, size, mounts, read, killed=KILLED)


def cpu(system: GlobalFS, size: int) -> Rows:
    """The receivers have no disk cache, and so get every blob from the sender."""
    with mounted(system, 1, SHARING) as [sender], mounted(system, 1, f"{SHARING},cache_size=0") as receivers:
        read(size, sender.point / system.region)
        yield "one mount reads from another", load(system, size, receivers, read, sender=sender.worker)

    with system.cache_node() as pid, mounted(system, 2, "cache_size=0") as [first, second]:
        read(size, first.point / system.region)
        yield "one mount reads from a cache node", load(system, size, [second], read, sender=pid)


WORKLOADS: dict[str, Callable[[GlobalFS, int], Rows]] = {one.__name__: one for one in [alone, together, killed, cpu]}


def measure(chosen: argparse.Namespace) -> None:
    system = GlobalFS(chosen.inside, chosen.globalfs, chosen.server)
    size = round(256 * chosen.scale) * MIB
    with system.mounted() as (root, _):
        write_files([NAME], size, root)

    rows: dict[str, dict[str, Load]] = {}
    for name in chosen.only.split(","):
        for row, result in WORKLOADS[name](system, size):
            tell(f"{row}: {result}")
            rows[row] = {system.name: result}

    if chosen.json:
        print(json.dumps({"schema": 1, "scale": chosen.scale, "rows": rows}, default=dataclasses.asdict))
    else:
        print(s3_options.table("seconds, times fetched from the bucket, CPU s per GiB read", rows))


if __name__ == "__main__":
    options = s3_options.parser("fleet", __doc__, EXAMPLES, WORKLOADS, "the file's size", has_peer=False)
    sys.exit(s3_options.main(options, measure))
