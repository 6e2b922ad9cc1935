"""A program whose lock has expired does not write over the next holder's data."""

import errno
import fcntl
import mmap
import os
import signal
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest
from machines import SHORT_TIMEOUT, copy_file_range, eventually, fails, running
from test_handover import crash, is_locked, kill, process_of, reload

LOCKS = {
    "fcntl": lambda file: fcntl.lockf(file, fcntl.LOCK_EX),
    "shared": lambda file: fcntl.lockf(file, fcntl.LOCK_SH, 2, 1),
    "ofd": lambda file: fcntl.fcntl(file, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0)),
    "flock": lambda file: fcntl.flock(file, fcntl.LOCK_EX),
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(tmp_path_factory.mktemp("short-sessions"), session=f"{SHORT_TIMEOUT}s") as cluster:
        yield cluster


class Laptop:
    """A mount in `eu` of a directory in `us`. Start no process meanwhile: it would flush this one's files."""

    def __init__(self, cluster, options, stack):
        path = cluster.subvolume(region="us")
        self.stack = stack
        self.cluster = cluster
        self.office = cluster.mounted(path)
        self.point = stack.enter_context(cluster.mounting(f"subdir={path},{options}"))

    def open(self, name, flags=os.O_RDWR):
        file = os.open(self.point / name, flags)
        self.stack.callback(close, file)
        return file

    def create(self, name, lock=LOCKS["fcntl"]):
        file = self.open(name, os.O_RDWR | os.O_CREAT)
        os.write(file, b"first.")
        os.fsync(file)
        lock(file)
        return file

    def cut_off(self):
        return self.cluster.with_cut("us", "eu")

    def take_over(self, *names):
        """Waits until the laptop's locks have expired."""
        for name in names:
            with (self.office / name).open("r+b") as file:
                fcntl.lockf(file, fcntl.LOCK_EX)
                file.write(b"office")

    def committed(self, name):
        with (self.office / name).open("rb") as file:
            # A request for a lock brings the mount up to date, even if it is refused.
            with suppress(BlockingIOError):
                fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            return file.read()

    def logged_losses(self):
        return (self.point.parent / "log").read_text().count("a lock was lost")


def close(file):
    with suppress(OSError):
        os.close(file)


@pytest.fixture(params=["durability=call", "durability=fsync"])
def laptop(cluster, request):
    with ExitStack() as stack:
        yield Laptop(cluster, request.param, stack)


def wake(worker):
    os.kill(worker, signal.SIGCONT)


def overwrite(file):
    os.pwrite(file, b"laptop", 0)
    os.fsync(file)


def test_descriptors_fail_until_the_file_is_opened_again(laptop):
    files = {name: laptop.create(name, lock) for name, lock in LOCKS.items()}
    second = laptop.open("fcntl", os.O_WRONLY)
    reader = laptop.open("fcntl", os.O_RDONLY)
    unlocked = laptop.create("unlocked")
    fcntl.lockf(unlocked, fcntl.LOCK_UN)

    with laptop.cut_off():
        laptop.take_over(*LOCKS)
    overwrite(unlocked)

    for replace in [lambda _: None, reload, crash]:
        replace(laptop.point)
        for file in [*files.values(), second]:
            with fails(errno.EIO):
                os.pwrite(file, b"laptop", 0)
            with fails(errno.EIO):
                os.ftruncate(file, 0)
            with fails(errno.EIO):
                os.posix_fallocate(file, 0, 100)
            with fails(errno.EIO):
                copy_file_range(unlocked, file, 6)
            with fails(errno.EIO):
                os.fsync(file)
    assert laptop.logged_losses() == len(LOCKS)
    assert os.pread(reader, 9, 0) == b"office"

    for name, lock in LOCKS.items():
        assert laptop.committed(name) == b"office"
        again = laptop.open(name)
        lock(again)
        overwrite(again)
        assert laptop.committed(name) == b"laptop"


def test_changes_that_are_buffered_mapped_or_under_way_are_dropped(laptop):
    files = {name: laptop.create(name) for name in ["buffered", "mapped", "sent", "truncated"]}
    with mmap.mmap(files["mapped"], 6) as mapping, ThreadPoolExecutor() as pool:
        mapping[:] = b"laptop"
        os.pwrite(files["buffered"], b"laptop", 0)
        os.pwrite(files["sent"], b"laptop", 0)

        with laptop.cut_off():
            laptop.take_over("mapped")
            calls = [pool.submit(overwrite, files["sent"]), pool.submit(os.ftruncate, files["truncated"], 1)]
            laptop.take_over(*files)

        for call in calls:
            with fails(errno.EIO):
                call.result()
        with fails(errno.EIO):
            os.fsync(files["buffered"])

        with fails(errno.EIO):
            mapping.flush()

        # A new mapping shares its pages with the old one.
        with mmap.mmap(laptop.open("mapped"), 6) as new, fails(errno.EIO):
            new[:] = b"laptop"
            new.flush()

    for name in files:
        assert (laptop.point / name).read_bytes() == laptop.committed(name) == b"office", name


@pytest.mark.parametrize("end_sleep", [wake, kill])
def test_worker_that_has_slept_commits_nothing_of_an_inherited_lock(laptop, end_sleep):
    file = laptop.create("file")
    reload(laptop.point)
    overwrite(file)
    assert is_locked(laptop.office / "file", fcntl.lockf)

    worker = process_of(laptop.point)["pid"]
    os.pwrite(file, b"stale!", 0)
    os.kill(worker, signal.SIGSTOP)
    try:
        laptop.take_over("file")
    finally:
        end_sleep(worker)

    eventually("the worker", lambda: process_of(laptop.point)["is_settled"])
    with fails(errno.EIO):
        os.fsync(file)
    assert (laptop.point / "file").read_bytes() == laptop.committed("file") == b"office"


@pytest.mark.parametrize("laptop", ["lost_locks=ignore"], indirect=True)
def test_mount_can_ignore_lost_locks(laptop):
    file = laptop.create("file")
    with laptop.cut_off():
        laptop.take_over("file")
    overwrite(file)
    assert laptop.committed("file") == b"laptop"
