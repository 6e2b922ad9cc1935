"""Mounts and programs that are told to end while they write."""

import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from lifetime.failures import eventually

from .common import on_folder, read_anew

pytestmark = pytest.mark.long


@pytest.mark.parametrize("durability", ["call", "fsync"])
def test_sigterm_keeps_every_accepted_write(cluster, durability):
    cluster.set_up("us", *on_folder(cluster, "us"))
    mount = cluster.new_mount("app", "us", f"durability={durability}")
    accepted = bytearray()

    def append():
        with suppress(OSError), mount.local("/log").open("ab", buffering=0) as file:
            while True:
                record = os.urandom(5000)
                accepted.extend(record[: file.write(record)])
                time.sleep(0.001)

    with ThreadPoolExecutor() as pool:
        pool.submit(append)
        time.sleep(1)
        mount.process.terminate()
        assert mount.process.wait(60) == 0
    assert accepted
    read_anew(cluster, "us", {"/log": accepted})


MAPPER = """
import mmap, os, sys, time
file = os.open(sys.argv[1], os.O_RDWR)
memory = mmap.mmap(file, 0)
for offset in range(0, len(memory), 100):
    memory[offset] = 1
    os.write(1, b".")
    time.sleep(0.002)
"""


def test_sigterm_keeps_every_store_to_a_mapping(cluster, tmp_path):
    cluster.set_up("us", *on_folder(cluster, "us"))
    mount = cluster.new_mount("app", "us", "cache_size=0")
    mount.local("/table").write_bytes(bytes(500_000))
    with subprocess.Popen([sys.executable, "-c", MAPPER, mount.local("/table")], stdout=subprocess.PIPE, cwd=tmp_path) as mapper:
        stores = len(mapper.stdout.read(300))
        mount.process.terminate()
        assert mount.process.wait(60) == 0
        stores += len(mapper.stdout.read())
    assert stores >= 300
    read_anew(cluster, "us", {"/table": ((b"\1" + bytes(99)) * stores).ljust(500_000, b"\0")})


def test_ctrl_c_ends_a_program_that_closes_its_file_while_the_bucket_is_silent(cluster, store):
    cluster.set_up("us", *store.bucket("us"))
    file = cluster.new_mount("app", "us", "deadline=120s").local("/file")
    with store.turn:
        writer = subprocess.Popen(["env", "--default-signal", "dd", "if=/dev/urandom", f"of={file}", "count=999", "conv=fsync"])
        time.sleep(3)
        assert writer.poll() is None
        writer.send_signal(signal.SIGINT)
        assert writer.wait(20) != 0


@pytest.mark.parametrize("end", ["pass", "os.dup2(0, 3)", "os.execlp('true', 'true')"])
def test_exit_code_shows_the_loss_of_a_program_that_has_never_closed_its_file(cluster, store, end):
    cluster.set_up("us", *store.bucket("us"))
    mount = cluster.new_mount("app", "us", "deadline=3s")
    script = "import os, sys; os.write(os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT), bytes(range(256)) * 999)"
    with store.turn:
        assert subprocess.Popen([sys.executable, "-c", f"{script}; {end}", mount.local("/file")]).wait(40) == 0
        eventually("the loss", lambda: "data may be lost" in mount.log.read_text())
        mount.process.terminate()
        assert mount.process.wait(60) == 1
