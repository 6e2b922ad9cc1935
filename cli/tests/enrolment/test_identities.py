"""One machine has one identity, and loses it when it is revoked or gone."""

import os

import pytest
from lifetime.failures import eventually

from .common import on_folder

pytestmark = pytest.mark.long


def is_locked_out(mount):
    try:
        mount.local(f"/{os.urandom(8).hex()}").mkdir()
    except OSError:
        return True
    return False


def test_client_is_revoked_in_spite_of_an_issued_namesake_and_a_full_list(cluster):
    run = cluster.operator.run
    cluster.set_up("us", *on_folder(cluster, "us"))
    run("identity issue", "app")
    run("identity revoke", "app")
    for count in [4096 >> shift for shift in range(13)]:
        run("identity revoke", *(f"40{os.urandom(19).hex()}" for _ in range(count)), codes=(0, 1))
    mount = cluster.new_mount("app", "us", "deadline=3s")
    assert not is_locked_out(mount)

    assert "only the roster" in run("identity revoke", "app").stderr
    eventually("the client to be locked out", lambda: is_locked_out(mount))
