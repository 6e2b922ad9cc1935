#!/usr/bin/env python3
"""Measures copies of file contents from one region to a read-only mirror, in one run on this machine.

Needs root. Everything runs in namespaces of its own, and is gone afterwards. The distance is emulated; buckets are folders.
"""

import argparse
import ctypes
import json
import os
import re
import statistics
import struct
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from processes import Failed, isolate, run, start, tell, wait_for

LARGE, SMALL = 18_000_000, 8192
IN_CLOSE_NOWRITE, IN_OPEN, IN_ISDIR = 0x10, 0x20, 0x4000_0000


def options():
    parser = argparse.ArgumentParser(
        prog="./x copies", description=__doc__, epilog="example: ./x copies --round-trip 80 --json"
    )
    add = parser.add_argument
    add("--globalfs", type=Path, required=True, help=argparse.SUPPRESS)
    add("--round-trip", type=int, default=150, metavar="MS", help="to the mirror (default 150)")
    add("--scale", type=float, default=1, metavar="X", help="multiplies times and numbers of files (default 1)")
    add("--folder", type=Path, default="/var/tmp", metavar="DIR", help="on the disk to use (default /var/tmp)")
    add("--json", action="store_true", help="print one JSON object")
    add("--inside", type=Path, help=argparse.SUPPRESS)
    chosen = parser.parse_args()
    if not 0.01 <= chosen.scale <= 4 or not 1 <= chosen.round_trip <= 1000:
        parser.error("--scale must be 0.01 to 4, and --round-trip 1 to 1000")
    if not chosen.folder.is_dir():
        parser.error(f"--folder {chosen.folder} is not a directory")
    if os.geteuid() != 0:
        parser.error("namespaces and mounts need root")
    return chosen


class Opens:
    """Notes the size of each object that anybody opens in a bucket. Blobs are always fetched whole."""

    def __init__(self, bucket):
        libc = ctypes.CDLL(None, use_errno=True)
        self.sizes, self.events, self.shards = [], libc.inotify_init(), {}
        for number in range(256):
            shard = bucket / "blobs" / f"{number:02x}"
            shard.mkdir(parents=True, exist_ok=True)
            # Without the closes, the kernel would merge two opens of one object.
            watch = libc.inotify_add_watch(self.events, bytes(shard), IN_OPEN | IN_CLOSE_NOWRITE)
            if watch < 0:
                raise Failed(f"{shard} cannot be watched: {os.strerror(ctypes.get_errno())}")
            self.shards[watch] = shard
        threading.Thread(target=self.watch, daemon=True).start()

    def watch(self):
        while events := os.read(self.events, 1 << 16):
            while events:
                watch, mask, _, length = struct.unpack_from("iIII", events)
                name, events = events[16 : 16 + length].rstrip(b"\0").decode(), events[16 + length :]
                if mask & IN_OPEN and not mask & IN_ISDIR and re.fullmatch("[0-9a-f-]+", name):
                    self.sizes.append((self.shards[watch] / name).stat().st_size)

    def take(self):
        time.sleep(0.2)
        sizes, self.sizes = self.sizes, []
        return sizes


class Cluster:
    """The regions `near` and `far`, with one node each. Only separate replicators copy."""

    def __init__(self, chosen):
        self.folder, self.binary, data = chosen.inside, chosen.globalfs.resolve(), chosen.inside / "data"
        self.config, self.buckets = data / "cluster.toml", data / "buckets"
        (self.folder / "distance").write_text(f"regions near far\nrtt near far {chosen.round_trip}ms\n")
        up = ["up", "--data", data, "--regions", "near,far", "--wan", self.folder / "distance"]
        up += ["--mount", self.folder / "mnt"]
        first = self.serve(*up)
        first.terminate()
        first.wait()
        self.config.write_text(re.sub(r"(?m)^replicate = .*", 'replicate = "0"', self.config.read_text()))
        self.serve(*up)
        self.run("region", "set", "far", "--access", "read")
        self.source, self.mirror = self.folder / "mnt/near/near", self.folder / "mirror/near"
        self.mirror.parent.mkdir()
        uncached = f"cache_size=0,kernel_cache=off,log={self.folder}/mirror.log"
        self.run("mount", "--region", "far", "-o", uncached, self.mirror.parent)

    def serve(self, *arguments):
        log = self.folder / f"{arguments[0]}-{time.monotonic_ns()}.log"
        process = start(log, self.binary, *arguments)
        wait_for(f"`globalfs {arguments[0]}`", lambda: re.search("(?m)^ready", log.read_text()))
        return process

    def run(self, *arguments):
        return run(self.binary, "--config", self.config, *arguments)

    def replicator(self):
        arguments = ["--config", self.config, "replicate", "--region", "far", "--rate", "1GiB"]
        return start(self.folder / "replicators.log", self.binary, *arguments)

    def status(self):
        """Also while it reports problems."""
        command = [self.binary, "--config", self.config, "status", "--json"]
        return json.loads(subprocess.run(command, capture_output=True, check=False).stdout)

    def log_entries(self):
        replicas = [replica for node in self.status()["nodes"] for replica in node["status"]["groups"]]
        return max(replica["applied_index"] for replica in replicas if replica["group"] == 1)

    def blobs(self, region):
        shards = (self.buckets / region).glob("blobs/*")
        return sum("#" not in name for shard in shards for name in os.listdir(shard))

    def await_copies(self, count, pause=0.01):
        deadline = time.monotonic() + 300
        while self.blobs("far") < count:
            if time.monotonic() > deadline:
                raise Failed(f"the mirror's bucket has {self.blobs('far')} of {count} blobs after 300 s")
            time.sleep(pause)


def large_files(cluster, count):
    opens, times = Opens(cluster.buckets / "near"), []
    for number in range(count):
        (cluster.source / f"large-{number}").write_bytes(os.urandom(LARGE))
        closed = time.monotonic()
        cluster.await_copies(cluster.blobs("near"))
        times.append(time.monotonic() - closed)
        cluster.run("data", "status", "--wait")
    yield "seconds from `close` until a file of 18 MB is in the far bucket", statistics.median(times)
    sizes = opens.take()
    yield "reads of the source's bucket per blob", len(sizes) / cluster.blobs("near")
    yield "bytes read there per byte written", sum(sizes) / (count * LARGE)
    for _ in range(2):
        began = time.monotonic()
        for number in range(count):
            if len((cluster.mirror / f"large-{number}").read_bytes()) != LARGE:
                raise Failed("the mirror reads a short file")
    yield "MB/s of a second read on the mirror, without caches", count * LARGE / 1e6 / (time.monotonic() - began)
    yield "reads of the source's bucket by both reads", len(opens.take())


def cut(cluster, seconds):
    def read():
        times, failures, end = [], 0, time.monotonic() + seconds
        while (began := time.monotonic()) < end:
            try:
                failures += "large-0" not in os.listdir(cluster.mirror)
                failures += len((cluster.mirror / "large-0").read_bytes()) != LARGE
            except OSError:
                failures += 1
            times.append(time.monotonic() - began)
        return statistics.median(times) * 1000, max(times) * 1000, failures

    yield "ms to list a directory and read 18 MB on the mirror", read()[0]
    cluster.run("wan", "cut", "near", "far")
    (cluster.source / "meanwhile").write_bytes(os.urandom(SMALL))
    median, longest, failures = read()
    yield "the same while the source is cut off", median
    yield "the slowest of them", longest
    yield "failed reads", failures
    lags = [lag for lag in cluster.status()["region_lag"] if (lag["group"], lag["region"]) == ("near", "far")]
    yield f"seconds of lag in `status` after {seconds:g} s", lags[0]["seconds"]
    cluster.run("wan", "heal")
    healed = time.monotonic()
    wait_for("the mirror to catch up", (cluster.mirror / "meanwhile").exists)
    yield "seconds until it shows a file that was written meanwhile", time.monotonic() - healed
    cluster.await_copies(cluster.blobs("near"))


def backlog(cluster, count, replicators):
    folder, before = cluster.source / f"small-{replicators}", cluster.blobs("far")
    folder.mkdir()
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda number: (folder / str(number)).write_bytes(os.urandom(SMALL)), range(count)))
    entries = cluster.log_entries()
    processes = [cluster.replicator() for _ in range(replicators)]
    cluster.await_copies(before + 1)
    began = time.monotonic()
    cluster.await_copies(before + count, pause=0.1)
    yield f"copies of 8 KiB per second, replicators: {replicators}", count / (time.monotonic() - began)
    cluster.run("data", "status", "--wait")
    if replicators == 1:
        yield "log entries per 1,000 copies", (cluster.log_entries() - entries) * 1000 / count
    for process in processes:
        process.terminate()
        process.wait()


def measure(chosen):
    run("ip", "link", "set", "lo", "up")
    cluster, figures = Cluster(chosen), {}

    def step(number, what, work):
        tell(f"[{number}/5] {what}")
        figures.update(work)

    cluster.run("data", "set", "/near", "--regions", "far")
    replicator = cluster.replicator()
    step(1, "large files", large_files(cluster, max(1, round(5 * chosen.scale))))
    step(2, "a cut", cut(cluster, 20 * chosen.scale))
    cluster.run("data", "status", "--wait")
    replicator.terminate()
    replicator.wait()
    for number, replicators in enumerate([1, 2, 4], 3):
        step(number, f"replicators: {replicators}", backlog(cluster, round(5000 * chosen.scale), replicators))
    if chosen.json:
        print(json.dumps({"schema": 1, "round_trip_ms": chosen.round_trip, "scale": chosen.scale, "figures": figures}))
    else:
        print(f"| a mirror {chosen.round_trip} ms away | |\n| --- | --- |")
        for name, figure in figures.items():
            print(f"| {name} | {figure:.{0 if figure >= 100 else 3}{'f' if figure >= 100 else 'g'}} |")


if __name__ == "__main__":
    arguments = options()
    try:
        sys.exit(measure(arguments) if arguments.inside else isolate(arguments))
    except Failed as error:
        sys.exit(str(error))
