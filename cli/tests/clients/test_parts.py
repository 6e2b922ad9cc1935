"""Mounts of a subvolume or directory."""

import ctypes
import errno
import os
import struct
from pathlib import Path

import pytest
from machines import BINARY, eventually, run


def test_part_follows_other_mounts_and_commands_find_its_paths(cluster):
    path = cluster.subvolume("--bytes", "1GiB")
    whole = cluster.mounted(path) / "2026"
    whole.mkdir()
    with cluster.mounting(f"subvolume={path},subdir=2026") as part:
        assert (os.listdir(part), (part / "new").exists()) == ([], False)
        (whole / "new").write_text("text")
        whole.chmod(0o711)
        eventually("the change", lambda: part.stat().st_mode & 0o777 == 0o711)
        assert (os.listdir(part), (part / "new").read_text()) == (["new"], "text")
        assert os.statvfs(part).f_blocks * os.statvfs(part).f_frsize == 1 << 30
        assert f"{path}/2026/new" in run(BINARY, "info", part / "new").stdout


def test_file_handle_does_not_lead_above_the_top(cluster):
    path, libc = cluster.subvolume(), ctypes.CDLL(None, use_errno=True)
    (cluster.mounted(path) / "a/b").mkdir(parents=True)
    with cluster.mounting(f"subdir={path}") as part:
        handle = ctypes.create_string_buffer(struct.pack("I", 128), 136)
        assert libc.name_to_handle_at(-100, bytes(part / "a/b"), handle, ctypes.byref(ctypes.c_int()), 0) == 0
    # A new mount's kernel has to ask for each parent.
    with cluster.mounting(f"subdir={path}") as part:
        top = os.open(part, os.O_RDONLY)
        opened = libc.open_by_handle_at(top, handle, os.O_RDONLY)
        assert opened >= 0, errno.errorcode[ctypes.get_errno()]
        assert Path(f"/proc/self/fd/{opened}").readlink() == part / "a/b"
        os.close(opened)
        os.close(top)


@pytest.mark.parametrize(
    ("option", "message"),
    [("subvolume=/eu", "not a subvolume"), ("subdir=/nowhere", "/nowhere"), ("subdir=/eu/../us", "without `..`")],
)
def test_wrong_part_is_named(cluster, tmp_path, option, message):
    assert message in cluster.command("mount", "--region", "eu", "-o", option, tmp_path, code=2).stderr
