"""One machine has one identity, and loses it when it is revoked or gone."""

import os
import shutil
import time

import pytest
from lifetime.failures import eventually
from lifetime.services import Mount

from .common import on_folder, read_anew, writer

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


def clients(cluster):
    return [machine["name"] for machine in cluster.operator.ask("token list")["machines"] if machine["kind"] == "client"]


def test_second_join_replaces_the_first_under_a_running_mount(cluster):
    cluster.set_up("us", *on_folder(cluster, "us"))
    mount = cluster.new_mount("app", "us", "cache_size=0")
    with writer(mount, "/work") as written:
        mount.run("join", "--dir", ".", "--name", "app", stdin=cluster.operator.run("token client").stdout)
        time.sleep(6)
    assert clients(cluster) == ["app"]
    read_anew(cluster, "us", written)


def test_client_expires_only_while_it_is_gone_and_can_join_again(cluster):
    cluster.set_up("us", *on_folder(cluster, "us"))
    token = cluster.operator.run("token client", "--uses", 3, "--valid", "3650d", "--expire-after", "30s").stdout
    cluster.install(Mount, "lasting", "us", "")
    idle, gone = (cluster.blank(Mount, name, "us") for name in ["idle", "gone"])
    for machine in [idle, gone, gone]:
        machine.run("join", "--dir", ".", "--name", machine.name, stdin=token)
    idle.boot()

    eventually("a client to expire", lambda: "gone" not in clients(cluster), 120)
    time.sleep(15)
    assert clients(cluster) == ["idle", "lasting"]
    assert not is_locked_out(idle)

    gone.run("join", "--dir", ".", "--name", "gone", stdin=token)
    gone.boot()
    assert not is_locked_out(gone)


def test_repeated_join_spares_a_running_clone_and_undoes_no_revocation(cluster):
    cluster.set_up("us", *on_folder(cluster, "us"))
    token = cluster.operator.run("token client", "--uses", 9, "--expire-after", "1h").stdout
    join = ["join", "--dir", ".", "--name", "image"]
    first, clone = (cluster.blank(Mount, "image", "us") for _ in range(2))
    first.run(*join, stdin=token)
    shutil.copytree(first.folder, clone.folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("heartbeat"))

    clone.run(*join, stdin=token)
    assert len({(machine.folder / "tls/client.image.key").read_text() for machine in [first, clone]}) == 1

    assert "token revoke" in cluster.operator.run("identity revoke", "image").stderr
    eventually("a refusal", lambda: "was revoked" in clone.run(*join, stdin=token, codes=(0, 7)).stderr)
    assert clients(cluster) == []
    clone.run(*join, stdin=cluster.operator.run("token client").stdout)
