#!/usr/bin/env python3
"""Measures what a large volume costs: checks, reads, a new mirror and a restore. One node has default limits.

1,600 files of 18 MiB are cloned into their own tree until there are enough. Clones share their blobs, so the rows of
files are as in a real volume, and those of blobs are not. Needs root. Everything runs in namespaces of its own, and is
gone afterwards.
"""

import argparse
import json
import math
import os
import random
import shutil
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import protection
import s3_options
from access_patterns import cpu_seconds, pieces, read_files, write_files
from figures import Figures, compare, expect, peak_mib, timed
from processes import Failed, run, start, wait_for
from s3_systems import MIB, GlobalFS

EXAMPLES = """examples:
  ./x peers scale                     13 million files, about two hours
  ./x peers scale --files 200000"""

DIRECTORIES, FILES_PER_DIRECTORY, FILE_BYTES = 16, 100, 18 * MIB
FIRST_FILES = DIRECTORIES * FILES_PER_DIRECTORY
STATS = 20_000


def step(system: GlobalFS, row: str, *arguments: object) -> Figures:
    log, began = system.directory / "steps.log", time.monotonic()
    _, status, usage = os.wait4(start(log, system.binary, "--config", system.config, *arguments).pid, 0)
    if status:
        raise Failed(f"{row}: {log.read_text()[-500:]}")
    yield row, "s", time.monotonic() - began
    yield row, "peak MiB", usage.ru_maxrss / 1024


def grow(system: GlobalFS, doublings: int) -> Figures:
    with system.mounted() as (root, _):
        write_files(["shard"], FILE_BYTES, root)
        for number in range(FIRST_FILES):
            (directory := root / "tree" / str(number % DIRECTORIES)).mkdir(parents=True, exist_ok=True)
            run("cp", root / "shard", directory / str(number // DIRECTORIES))
        for number in range(doublings):
            figures = list(step(system, "clone half of them", "clone", root / "tree", root / "copy"))
            (root / "copy").rename(root / f"tree/copy-{number}")
    yield from figures
    yield "the node's disk", "MiB", int(run("du", "-sm", system.config.parent / "nodes").split()[0])


def reads(system: GlobalFS, doublings: int) -> Figures:
    """Random files, so that neither the mount nor the node's row cache has them."""

    def stat(seed: int) -> None:
        dice = random.Random(seed)
        copies = [f"copy-{number}" for number in reversed(range(doublings)) if dice.random() < 0.5]
        file = Path(root, "tree", *copies, str(dice.randrange(DIRECTORIES)), str(dice.randrange(FILES_PER_DIRECTORY)))
        expect(file.stat().st_size, FILE_BYTES, f"bytes in {file}")

    def served() -> int:
        return int(json.loads(system.command("status", "--json"))["nodes"][0]["status"]["requests"]["read"]["count"])

    with system.mounted("prefetch=off") as (root, _), ThreadPoolExecutor(16) as pool:
        count, seconds = served(), cpu_seconds(system.node)
        list(pool.map(stat, range(STATS)))
        yield "the node's reads", "per CPU second", (served() - count) / (cpu_seconds(system.node) - seconds)


def mirror(system: GlobalFS) -> Figures:
    # Otherwise the planner would add the learner before the command that is timed.
    system.command("region", "add", "far", "--bucket-of", "near", "--access", "read", "--no-follow")
    system.command("node", "add", "far-1", "--region", "far", "--address", "127.0.0.1:4500")
    node = system.serve("node", "--name", "far-1", "--initialise")
    wait_for("the mirror's node", lambda: system.command("status"))
    row = "a new mirror catches up"
    yield row, "s", next(step(system, row, "group", "add-learner", "near", "far-1", "--timeout", "1h"))[2]
    yield row, "peak MiB", peak_mib(node)
    system.command("group", "remove-learner", "near", "far-1")
    system.command("node", "remove", "far-1")
    os.kill(node, signal.SIGKILL)


def restore(system: GlobalFS) -> Figures:
    with system.mounted() as (root, _):
        used = os.statvfs(root)
    # The backup's promise.
    time.sleep(10)
    yield "the node", "peak MiB", peak_mib(system.node)
    os.kill(system.node, signal.SIGKILL)
    os.waitpid(system.node, 0)
    shutil.rmtree(system.config.parent / "nodes")
    yield from step(system, "`backup restore`", "backup", "restore", "--yes", "--scratch", system.directory)
    yield "the restored node's first start", "s", timed(system.found, 3600)
    with system.mounted() as (root, _):
        restored = os.statvfs(root)
        expect(restored.f_files - restored.f_ffree, used.f_files - used.f_ffree, "inodes after the restore")
        read_files(["shard"], pieces(0, FILE_BYTES), root)


def volume(chosen: argparse.Namespace) -> Figures:
    doublings = math.ceil(math.log2(max(2, chosen.files * chosen.scale / FIRST_FILES)))
    system = GlobalFS(chosen.inside, chosen.globalfs, chosen.server)
    yield "files", "count", FIRST_FILES << doublings
    yield from grow(system, doublings)
    yield from reads(system, doublings)
    yield from step(system, "`fsck --online`", "fsck", "--online")
    yield from mirror(system)
    protection.switch_backup_off(system.binary, system.config)
    yield "`backup on`", "s", next(step(system, "backup", "backup", "on", "--key-saved"))[2]
    yield from step(system, "`backup verify`", "backup", "verify", "--scratch", system.directory)
    yield from restore(system)


if __name__ == "__main__":
    parser = s3_options.parser("scale", __doc__, EXAMPLES, ["volume"], "the files", has_peer=False)
    parser.add_argument("--files", type=int, default=13_000_000, metavar="N", help="at least (default %(default)s)")
    sys.exit(s3_options.main(parser, lambda chosen: compare(chosen, {"volume": volume}, chosen)))
