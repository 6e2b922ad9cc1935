#!/usr/bin/env python3
"""Measures the CPU time that a GiB costs a mount, and how much of it one thread spends, beside JuiceFS.

Eight programs each write, then read, a file of 96 MiB on an S3 server with a cloud's delays. The busiest thread limits
a mount on a machine of any size. Needs root. Everything runs in namespaces of its own, and is gone afterwards.
"""

import argparse
import dataclasses
import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import s3_options
from access_patterns import (
    cpu_seconds,
    peak_memory_mib,
    pieces,
    read_files,
    write_files,
)
from processes import tell
from s3_systems import MIB, GlobalFS, JuiceFS, System

EXAMPLES = """examples:
  ./x peers cores --juicefs ~/bin/juicefs --https       about two minutes
  GLOBALFS_WORKERS=8 ./x peers cores --only mount       as on a machine with eight processors"""

PROGRAMS = 8
# For what a mount does after its reply, such as filling its disk cache.
SETTLE_SECONDS = 1


@dataclasses.dataclass
class Load:
    """One row. The seconds are those of a processor, for one GiB."""

    mib_per_second: float
    cpu_seconds: float
    busiest_thread_seconds: float
    # The busiest thread that is no worker and no FUSE thread: more processors do not relieve it.
    serial_seconds: float
    peak_mib: float

    def __str__(self) -> str:
        busiest = f"{self.busiest_thread_seconds:.2f}, {self.serial_seconds:.2f}"
        return f"{self.mib_per_second:,.0f}, {self.cpu_seconds:.2f}, {busiest}, {self.peak_mib:,.0f}"


Rows = Iterator[tuple[str, Load]]


def threads(pid: int) -> dict[tuple[str, str], float]:
    """The CPU seconds of each thread, by its name and id."""
    found = {}
    for task in Path(f"/proc/{pid}/task").iterdir():
        try:
            found[(task / "comm").read_text().strip(), task.name] = int((task / "schedstat").read_text().split()[0]) / 1e9
        except OSError:
            continue
    return found


def measure(pid: int, size: int, work: Callable[[str], None]) -> Load:
    os.sync()
    whole, each, began = cpu_seconds(pid), threads(pid), time.monotonic()
    with ThreadPoolExecutor(PROGRAMS) as pool:
        list(pool.map(work, map(str, range(PROGRAMS))))
    seconds, gib = time.monotonic() - began, PROGRAMS * size / MIB / 1024
    time.sleep(SETTLE_SECONDS)
    spent = {thread: (now - each.get(thread, 0)) / gib for thread, now in threads(pid).items()}
    serial = max(one for (name, _), one in spent.items() if not name.startswith(("worker", "fuser")))
    return Load(gib * 1024 / seconds, (cpu_seconds(pid) - whole) / gib, max(spent.values()), serial, peak_memory_mib(pid))


def read(pid: int, size: int, root: Path) -> Load:
    def uncached(name: str) -> None:
        with open(root / name, "rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        read_files([name], pieces(0, size), root)

    return measure(pid, size, uncached)


def write(system: System, size: int) -> Load:
    with system.mounted() as (root, pid):
        return measure(pid, size, lambda name: write_files([name], size, root))


def mount(system: System, size: int) -> Rows:
    yield "write", write(system, size)
    with system.mounted() as (root, pid):
        yield "read", read(pid, size, root)
        # JuiceFS fills its cache only as fast as the disk allows.
        read(pid, size, root)
        yield "read from the disk cache", read(pid, size, root)


def cache(system: System, size: int) -> Rows:
    if not isinstance(system, GlobalFS):
        return
    write(system, size)
    with system.cache_node() as cache_pid, system.mounted("cache_size=0") as (root, pid):
        read(pid, size, root)
        yield "read from a cache node", read(pid, size, root)
        yield "the cache node itself", read(cache_pid, size, root)


WORKLOADS: dict[str, Callable[[System, int], Rows]] = {"mount": mount, "cache": cache}


def compare(chosen: argparse.Namespace) -> None:
    systems: list[System] = [GlobalFS(chosen.inside, chosen.globalfs, chosen.server, chosen.https)]
    if chosen.juicefs:
        systems.append(JuiceFS(chosen.inside, chosen.juicefs, chosen.server, chosen.https))
    results: dict[str, dict[str, Load]] = {}
    for name in chosen.only.split(","):
        for system in systems:
            for row, load in WORKLOADS[name](system, round(96 * chosen.scale) * MIB):
                tell(f"{system.name}, {row}: {load}")
                results.setdefault(row, {})[system.name] = load
    if chosen.json:
        print(json.dumps({"schema": 1, "scale": chosen.scale, "rows": results}, default=dataclasses.asdict))
    else:
        print(s3_options.table("MiB/s, CPU s per GiB, of the busiest thread, of the busiest outside pools, peak MiB", results))


if __name__ == "__main__":
    options = s3_options.parser("cores", __doc__, EXAMPLES, WORKLOADS, "the files' sizes")
    sys.exit(s3_options.main(s3_options.with_https(options), compare))
