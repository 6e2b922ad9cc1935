"""Mounts and programs that are told to end while they write."""

import os
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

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


def test_ctrl_c_ends_a_program_that_closes_its_file_while_the_bucket_is_silent(cluster, store):
    cluster.set_up("us", *store.bucket("us"))
    file = cluster.new_mount("app", "us", "deadline=120s").local("/file")
    with store.turn:
        writer = subprocess.Popen(["env", "--default-signal", "dd", "if=/dev/urandom", f"of={file}", "count=999", "conv=fsync"])
        time.sleep(3)
        assert writer.poll() is None
        writer.send_signal(signal.SIGINT)
        assert writer.wait(20) != 0
