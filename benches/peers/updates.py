#!/usr/bin/env python3
"""Measures the CPU time of a metadata update in the mount, at the primary, and at a learner in another region.

32 programs work on files of 1 KiB, each in a directory of its own. The figures are medians of three turns. Needs root.
Everything runs in namespaces of its own, and is gone afterwards.
"""

import argparse
import multiprocessing.pool
import os
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import protection
import s3_options
from access_patterns import cpu_seconds
from figures import Figures, compare, timed
from processes import run, start, wait_for

EXAMPLES = """examples:
  ./x peers updates                                       a few minutes
  ./x peers updates --only protected --before ~/bin/globalfs-old --json"""

PROGRAMS = 32
TURNS = 3
# Learners lag, and removed files are deleted in the background.
SETTLE_SECONDS = 2
UPDATES: dict[str, Callable[[Path], object]] = {
    "create": lambda file: file.write_bytes(os.urandom(1024)),
    "overwrite": lambda file: file.write_bytes(os.urandom(1024)),
    "rename": lambda file: file.rename(file.with_suffix(".old")),
    "unlink": lambda file: file.with_suffix(".old").unlink(),
}


def update_files(update: str, count: int, directory: Path) -> None:
    for number in range(count):
        UPDATES[update](directory / str(number))


class Cluster:
    """Three regions of one node, with the programs' directories in the first."""

    def __init__(self, binary: Path, data: Path, is_protected: bool) -> None:
        self.process = start(data.with_suffix(".log"), binary, "up", "--data", data)
        root = data / "mnt/us/us"
        wait_for(f"the cluster in {data}", lambda: "ready" in data.with_suffix(".log").read_text())
        if is_protected:
            protection.switch_on(binary, data / "cluster.toml")
        else:
            protection.switch_off(binary, data / "cluster.toml")

        self.directories = [root / str(program) for program in range(PROGRAMS)]
        for directory in self.directories:
            directory.mkdir()

        # A mount's worker is newer than its supervisor.
        self.pids = {"mount": int(run("pgrep", "--newest", "--full", root.parent))}
        for role, node in {"primary": "us-1", "learner": "eu-1"}.items():
            self.pids[role] = int((data / f"run/{node}.pid").read_text().split()[0])

    def measure(self, programs: multiprocessing.pool.Pool, update: str, count: int) -> dict[str, float]:
        before = {role: cpu_seconds(pid) for role, pid in self.pids.items()}
        seconds = timed(programs.map, partial(update_files, update, count), self.directories)
        time.sleep(SETTLE_SECONDS)

        files = count * PROGRAMS
        costs = {f"{role}, µs": (cpu_seconds(pid) - before[role]) * 1e6 / files for role, pid in self.pids.items()}
        return {"per second": files / seconds} | costs


def take_turns(is_protected: bool, chosen: argparse.Namespace) -> Figures:
    binaries = {"": chosen.globalfs} | ({", before": chosen.before} if chosen.before else {})
    clusters = {
        suffix: Cluster(binary, chosen.inside / f"up-{is_protected:d}-{number}", is_protected)
        for number, (suffix, binary) in enumerate(binaries.items())
    }

    samples: dict[tuple[str, str], list[float]] = {}
    with multiprocessing.Pool(PROGRAMS) as programs:
        for update in list(UPDATES) * TURNS:
            for suffix, cluster in clusters.items():
                for column, figure in cluster.measure(programs, update, round(300 * chosen.scale)).items():
                    samples.setdefault((update + suffix, column), []).append(figure)

    for cluster in clusters.values():
        cluster.process.terminate()
        cluster.process.wait()
    yield from ((row, column, statistics.median(figures)) for (row, column), figures in samples.items())


# "protected" has history and the backup, as by default. "plain" has neither.
PARTS = {"plain": partial(take_turns, False), "protected": partial(take_turns, True)}

if __name__ == "__main__":
    options = s3_options.parser("updates", __doc__, EXAMPLES, PARTS, "the number of files", has_peer=False)
    options.add_argument("--before", type=s3_options.executable, metavar="BINARY", help="another version to compare with")
    sys.exit(s3_options.main(options, lambda chosen: compare(chosen, PARTS, chosen)))
