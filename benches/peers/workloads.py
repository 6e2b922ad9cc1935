"""The work that is compared: rates at the near site, and seconds of everyday commands at the far site."""

import json
import os
import random
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from processes import Failed, run, wait_for

FILES_PER_DIRECTORY = 20
THREADS = 16
MIB = 1 << 20
# Longer than the times for which the peers keep names and attributes without asking.
SETTLE = 1.5
FAR_SECONDS_MAX = 900
COMMAND_TIMEOUT = 1200


def write_tree(root, files, lengths):
    """Creates incompressible files, the same in every run."""
    chance = random.Random(files)
    for number in range(files):
        directory = root / f"d{number // FILES_PER_DIRECTORY}"
        directory.mkdir(parents=True, exist_ok=True)
        (directory / f"f{number}").write_bytes(chance.randbytes(chance.randint(*lengths)))


def seconds(*commands, cwd=None):
    """Runs the commands at the same time and returns how long they took together."""
    started = time.monotonic()
    with ThreadPoolExecutor(len(commands)) as pool:
        list(pool.map(lambda command: run(*command, cwd=cwd, timeout=COMMAND_TIMEOUT), commands))
    return time.monotonic() - started


def expect_files(directory, count):
    found = sum(len(files) for _, _, files in os.walk(directory))
    if found != count:
        raise Failed(f"{directory} has {found} files instead of {count}")


class Near:
    """Each workload gets an empty directory as two mounts show it, and yields rows of (name, rate)."""

    def __init__(self, folder, globalfs, scale):
        self.folder, self.globalfs = folder, globalfs
        self.time, self.large = 2 * scale, max(1, round(256 * scale))
        self.share = max(1, round(100 * scale))
        for name, files in [("whole", THREADS * self.share), ("share", self.share)]:
            write_tree(folder / name, files, (512, 16000))
            run("tar", "cf", f"{name}.tar", name, cwd=folder)
        self.workloads = [self.create_durably, self.create, self.share_directory, self.tree, self.trees, self.again]

    def create_files(self, directory, prefix, flush):
        started, count = time.monotonic(), 0
        while time.monotonic() - started < self.time:
            with open(directory / f"{prefix}{count}", "wb", buffering=0) as file:
                file.write(b"x" * 1024)
                if flush:
                    os.fsync(file.fileno())
            count += 1
        return count / (time.monotonic() - started)

    def bench(self, directory, workloads, threads):
        limits = ["--time", f"{round(self.time * 1000)}ms", "--count", 1 << 30]
        command = [self.globalfs, "bench", "fs", directory, "--only", workloads, "--threads", threads, "--json"]
        return [row["ops_per_s"] for row in json.loads(run(*command, *limits, timeout=COMMAND_TIMEOUT))["rows"]]

    def create_durably(self, near, _):
        yield "create 1 KiB and `fsync`", self.create_files(near, "f", flush=True)

    def create(self, near, _):
        yield from zip(["create 1 KiB", f"the same, {THREADS} threads"], self.bench(near, "create", f"1,{THREADS}"))

    def share_directory(self, near, neighbour):
        with ThreadPoolExecutor(2) as pool:
            rates = pool.map(self.create_files, [near, neighbour], "ab", [False, False])
            yield "the same, two mounts in one directory", sum(rates)

    def tree(self, near, neighbour):
        files = THREADS * self.share
        yield "`tar x`", files / seconds(["tar", "xf", self.folder / "whole.tar"], cwd=near)
        time.sleep(SETTLE)
        yield "`du` on another mount, the first time", files / seconds(["du", "-s", neighbour])
        run("diff", "-rq", self.folder / "whole", neighbour / "whole", timeout=COMMAND_TIMEOUT)
        yield "`rm -r`", files / seconds(["rm", "-r", "whole"], cwd=near)

    def trees(self, near, _):
        files, places = THREADS * self.share, [near / str(number) for number in range(THREADS)]
        for place in places:
            place.mkdir()
        unpack = [["tar", "xf", self.folder / "share.tar", "-C", place] for place in places]
        yield f"{THREADS} times `tar x`", files / seconds(*unpack)
        expect_files(near, files)
        yield f"{THREADS} times `rm -r`", files / seconds(*[["rm", "-r", place / "share"] for place in places])

    def again(self, near, _):
        yield from zip(["`stat` again", "read 1 KiB again"], self.bench(near, "stat,read", "1"))
        block = random.Random(1).randbytes(MIB)
        started = time.monotonic()
        with open(near / "large", "wb", buffering=0) as file:
            for _ in range(self.large):
                file.write(block)
            os.fsync(file.fileno())
        yield f"write {self.large} MiB and `fsync`, MiB/s", self.large / (time.monotonic() - started)
        buffer = bytearray(MIB)
        for _ in range(3):
            started = time.monotonic()
            with open(near / "large", "rb", buffering=0) as file:
                length = sum(iter(lambda: file.readinto(buffer), 0))
            took = time.monotonic() - started
        if length != self.large * MIB:
            raise Failed(f"{near}/large has {length} bytes")
        yield "read it again, MiB/s", self.large / took


class Far:
    """Shell commands that run one after the other in a directory that was filled at the near site."""

    def __init__(self, folder, scale):
        self.folder, self.files = folder, max(2, round(100 * scale))
        write_tree(folder / "tiny", self.files, (10, 100))
        write_tree(folder / "unpacked", self.files, (100, 10000))
        (folder / "flat").mkdir()
        for file in (folder / "unpacked").glob("*/*"):
            shutil.copy(file, folder / "flat")
        run("tar", "cf", "far.tar", "unpacked", cwd=folder)
        commit = "git -c user.name=a -c user.email=a@example.org commit -qm c"
        self.commands = {
            "`ls -l`, the first time": "ls -l flat",
            "`find -newer`": "find tiny -newer /etc/passwd",
            "`cat`, up to 100 bytes each": "cat tiny/*/*",
            "`cp -a` from there": 'cp -a flat "$(mktemp -d -p "$1")"',
            "`cp -a` to there": 'cp -a "$1/flat" copy',
            "`tar x` there": 'tar xf "$1/far.tar"',
            "`git init`, `add`, `commit` there": f"cd copy; git init -q; git add .; {commit}",
            "`rm -r` there": "rm -r tiny",
        }

    def prepare(self, near, far):
        for tree in ("flat", "tiny"):
            shutil.copytree(self.folder / tree, near / tree)
        time.sleep(SETTLE)
        wait_for(f"{far} to appear", far.is_dir)

    def measure(self, script, far):
        """A command that is still at work after `FAR_SECONDS_MAX` is stopped, and counts as having taken that long."""
        limited = f'timeout {FAR_SECONDS_MAX} sh -ec "$0" sh "$1" || [ $? = 124 ]'
        return min(FAR_SECONDS_MAX, seconds(["sh", "-c", limited, script, self.folder], cwd=far))

    def check(self, near):
        def has_all():
            for ours, theirs in [("flat", "copy"), ("unpacked", "unpacked")]:
                run("diff", "-rq", "-x", ".git", self.folder / ours, near / theirs)
            return not (near / "tiny").exists()

        wait_for(f"the far site's work to show in {near}", has_all, timeout=30)


def settle_disk():
    """Keeps one file system's unwritten pages from slowing down the next one's flushes."""
    subprocess.run(["sync"], check=False)
