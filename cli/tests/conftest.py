"""What the suites share, so that they run in one session and in several processes."""

import ctypes
import os
import subprocess

import pytest

CLONE_NEWNS, CLONE_NEWNET = 0x20000, 0x40000000
TOOLS = ["GLOBALFS_BINARY", "GLOBALFS_DELAYED_S3", "GLOBALFS_FSX", "GLOBALFS_NODE_MODULES", "GLOBALFS_SPARK"]

# The files that begin, in this order, so that no process is left alone with a long one at the end. Those with clusters
# of their own come first: the shared cluster, once started, uses processor time until the session ends.
FIRST = [
    "promises/test_table.py",
    "clients/test_clouds.py",
    "clients/test_handover.py",
    "promises/test_life.py",
    "clients/test_tenants.py",
    "clients/test_lost_locks.py",
    "clients/test_encryption.py",
]

# No client may find other endpoints or keys than a test gives it.
for name in list(os.environ):
    if (name.startswith(("AWS_", "GLOBALFS_")) or name.lower().endswith("_proxy")) and name not in TOOLS:
        del os.environ[name]
os.environ.update(AWS_EC2_METADATA_DISABLED="true", AWS_CONFIG_FILE=os.devnull, AWS_SHARED_CREDENTIALS_FILE=os.devnull)
os.umask(0o022)


def pytest_configure() -> None:
    """Gives each process its own ports and mounts, if it has the right to.

    Otherwise another could take the port of a node that is down, or copy a mount and keep it alive after its unmount.
    """
    if ctypes.CDLL(None).unshare(CLONE_NEWNS | CLONE_NEWNET) == 0:
        subprocess.run(["mount", "--make-rprivate", "/"], check=True)
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def file_of(item: pytest.Item) -> str:
    return f"{item.path.parent.name}/{item.path.name}"


# Before pytest-xdist reads the groups.
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        # A file's tests share a cluster there, and some continue each other. In the other suites each has its own.
        if item.path.parent.name == "clients":
            item.add_marker(pytest.mark.xdist_group(item.path.stem))

    items.sort(key=lambda item: FIRST.index(file_of(item)) if file_of(item) in FIRST else len(FIRST))
