#!/usr/bin/env python3
"""Measures what history costs, and snapshots, clones and the backup of a large tree beside JuiceFS.

The buckets are on an S3 server with 20 ms and 100 MB/s per request. Needs root. Everything runs in namespaces of its
own, and is gone afterwards.
"""

import argparse
import os
import shutil
import signal
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import protection
import s3_options
from figures import Figures, compare, expect, long_run, peak_mib, timed
from processes import run, start, wait_for
from s3_systems import GlobalFS, JuiceFS, System

EXAMPLES = """examples:
  ./x peers history --juicefs ~/bin/juicefs       about a quarter of an hour
  ./x peers history --only updates --before ~/bin/globalfs-old --json"""

# Above the inline limit, so that each file of either system refers to an object.
TREE_FILE_BYTES = 8192
TREE_DIRECTORIES, FILES_PER_DIRECTORY = 10, 100
FIRST_FILES = TREE_DIRECTORIES * FILES_PER_DIRECTORY
UPDATES: dict[str, Callable[[Path], object]] = {
    "create": lambda file: file.write_bytes(bytes(1024)),
    "overwrite": lambda file: overwrite(file),
    "unlink": Path.unlink,
}


def overwrite(file: Path) -> None:
    with file.open("r+b") as opened:
        opened.write(os.urandom(1024))


def updates(chosen: argparse.Namespace) -> Figures:
    """Clusters take short turns, so that a change of the machine's speed affects all."""
    binaries = {"before": chosen.before} if chosen.before else {}
    binaries |= dict.fromkeys(["history off", "100 snapshots", "and backup"], chosen.globalfs)
    roots, clusters = {}, []
    for number, (name, binary) in enumerate(binaries.items()):
        data, log = chosen.inside / f"up-{number}", chosen.inside / f"up-{number}.log"
        clusters.append(start(log, binary, "up", "--data", data, "--regions", "near"))
        roots[name] = data / "mnt/near/near"
        wait_for(f"the cluster for {name}", roots[name].is_dir)
        if name == "100 snapshots":
            protection.switch_backup_off(binary, data / "cluster.toml")
        elif name == "and backup":
            protection.switch_on(binary, data / "cluster.toml")
        else:
            protection.switch_off(binary, data / "cluster.toml")
    for name in ["100 snapshots", "and backup"]:
        for number in range(100):
            run(chosen.globalfs, "snapshot", "create", roots[name], f"s{number}")
    seconds = {(row, name): 0.0 for row in UPDATES for name in roots}
    turns, per_turn = round(200 * chosen.scale), 50
    for row, update in UPDATES.items():
        # A row that changes twice within a second is saved only once.
        time.sleep(1)
        for turn in range(turns):
            for name, root in list(roots.items())[:: 1 if turn % 2 else -1]:
                seconds[row, name] += sum(timed(update, root / f"{turn}-{file}") for file in range(per_turn))
    yield from ((f"{row}s per second", name, turns * per_turn / spent) for (row, name), spent in seconds.items())
    for cluster in clusters:
        cluster.terminate()
        cluster.wait()


def plant(tree: Path) -> list[Path]:
    files = [tree / f"{top}/{file}" for top in range(TREE_DIRECTORIES) for file in range(FILES_PER_DIRECTORY)]
    for directory in {file.parent for file in files}:
        directory.mkdir(parents=True)
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda file: file.write_bytes(os.urandom(TREE_FILE_BYTES)), files))
    return files


def double(system: System, tree: Path, doublings: int) -> Figures:
    """Clones the tree into itself, again and again."""
    for number in range(doublings):
        seconds = timed(long_run, system.binary, "clone", tree, tree.with_name("copy"))
        tree.with_name("copy").rename(tree / f"copy-{number}")
    yield f"clone {FIRST_FILES << (doublings - 1):,} files, s", system.name, seconds


def snapshot_ms(system: GlobalFS, prefix: str) -> float:
    return 1000 * statistics.median(timed(system.command, "snapshot", "create", "/", f"{prefix}{n}") for n in range(21))


def pauses(system: GlobalFS, files: list[Path], turns: int) -> Figures:
    """Both rows have a command running beside the updates, because on few processors that alone slows them."""
    latencies: dict[str, list[float]] = {"list": [], "create": []}
    for turn in range(turns):
        for action, spent in latencies.items():
            name = [f"pause{turn}"] if action == "create" else []
            command = threading.Thread(target=system.command, args=("snapshot", action, "/", *name))
            command.start()
            while command.is_alive():
                spent.append(timed(os.utime, files[len(spent) % len(files)]))
    for action, spent in latencies.items():
        yield f"p99 of updates during `snapshot {action}`, ms", system.name, 1000 * statistics.quantiles(spent, n=100)[-1]


def changes(system: GlobalFS, files: list[Path]) -> Figures:
    system.command("snapshot", "create", "/", "old")
    for file in files:
        overwrite(file)
    system.command("snapshot", "create", "/", "new")
    began = time.monotonic()
    expect(len(system.command("snapshot", "diff", "/", "old", "new").splitlines()), len(files), "changes")
    yield f"diff of {len(files):,} changes, s", system.name, time.monotonic() - began
    watched, delays = files[0].with_name("watched"), []
    watched.mkdir()
    time.sleep(2)
    with subprocess.Popen([system.binary, "watch", watched], stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as feed:
        assert feed.stdout
        feed.stdout.readline()
        for number in range(5):
            (watched / str(number)).mkdir()
            delays.append(timed(feed.stdout.readline))
        feed.terminate()
    expect(feed.returncode, 0, "as the exit code of `globalfs watch`")
    yield "longest delay of the feed, s", system.name, max(delays)


def tree_of_globalfs(system: GlobalFS, doublings: int) -> Figures:
    name, total = system.name, f"{FIRST_FILES << doublings:,} files"
    command = [system.binary, "--config", system.config]
    with system.mounted() as (root, _):
        files = plant(root / "tree")
        yield f"snapshot of {FIRST_FILES:,} files, ms", name, snapshot_ms(system, "small")
        yield from double(system, root / "tree", doublings)
        protection.switch_backup_off(system.binary, system.config)
        yield f"back up {total}, s", name, timed(long_run, *command, "backup", "on", "--key-saved")
        yield from changes(system, files)
        yield f"snapshot of {total}, ms", name, snapshot_ms(system, "large")
        yield from pauses(system, files, 10 * doublings)
        used, content = os.statvfs(root), files[0].read_bytes()
    time.sleep(10)
    yield "peak memory of the metadata server, MiB", name, peak_mib(system.node)
    os.kill(system.node, signal.SIGKILL)
    os.waitpid(system.node, 0)
    shutil.rmtree(system.config.parent / "nodes")
    seconds = timed(long_run, *command, "backup", "restore", "--yes", "--scratch", system.directory)
    yield f"restore {total}, s", name, seconds + timed(system.found)
    with system.mounted() as (root, _):
        restored = os.statvfs(root)
        expect(restored.f_files - restored.f_ffree, used.f_files - used.f_ffree, "inodes after the restore")
        expect(files[0].read_bytes(), content, "in a restored file")


def tree_of_juicefs(system: JuiceFS, doublings: int) -> Figures:
    name, total, dump = system.name, f"{FIRST_FILES << doublings:,} files", system.directory / "dump"
    with system.mounted() as (root, _):
        plant(root / "tree")
        yield from double(system, root / "tree", doublings)
    yield f"back up {total}, s", name, timed(long_run, system.binary, "dump", "--binary", system.metadata, dump)
    yield "peak memory of the metadata server, MiB", name, peak_mib(system.redis)
    run("redis-cli", "flushall")
    yield f"restore {total}, s", name, timed(long_run, system.binary, "load", "--binary", system.metadata, dump)


def tree(chosen: argparse.Namespace) -> Figures:
    doublings = min(round(10 * chosen.scale), 14)
    yield from tree_of_globalfs(GlobalFS(chosen.inside, chosen.globalfs, chosen.server), doublings)
    if chosen.juicefs:
        yield from tree_of_juicefs(JuiceFS(chosen.inside, chosen.juicefs, chosen.server), doublings)


def regions(chosen: argparse.Namespace) -> Figures:
    data = chosen.inside / "regions"
    cluster = start(chosen.inside / "regions.log", chosen.globalfs, "up", "--data", data, "--wan", "geo3")
    wait_for("the cluster of three regions", (data / "mnt/us/us").is_dir)
    protection.switch_on(chosen.globalfs, data / "cluster.toml")
    seconds = [timed(run, chosen.globalfs, "snapshot", "create", data / "mnt/us", f"s{number}") for number in range(7)]
    yield "snapshot over `geo3`, s", "GlobalFS", statistics.median(seconds)
    cluster.terminate()
    cluster.wait()


PARTS = {"updates": updates, "regions": regions, "tree": tree}


if __name__ == "__main__":
    parser = s3_options.parser("history", __doc__, EXAMPLES, PARTS, "the updates and the tree's doublings (at most 14)")
    parser.add_argument("--before", type=s3_options.executable, metavar="BINARY", help="another build, without history")
    sys.exit(s3_options.main(parser, lambda chosen: compare(chosen, PARTS, chosen)))
