"""Promises through sequences of renames, links and restores, of which the table has only single steps."""

import os
import shutil

import pytest
from lifetime.cluster import TEAM, TENANT
from lifetime.failures import eventually
from lifetime.services import Mount

from .test_doctor import fill, findings, promised

pytestmark = pytest.mark.long

SYNC = ["--regions", "us,eu", "--sync", 1]
SYNCED = "has copies in us, eu with --sync 1"


def is_copied(cluster, mount, path):
    """Whether a new content at this path reaches eu."""
    content = os.urandom(8000)
    mount.catch_up()
    mount.local(path).write_bytes(content)
    cluster.operator.run("data status", "--wait")
    return content in [blob.read_bytes() for blob in cluster.buckets["eu"].glob("blobs/*/*")]


def test_promise_passes_to_what_takes_its_path(cluster):
    mount = fill(cluster, "/us/emptied", "/us/swapped", "/us/files", "/outer", "/outer/inner")
    run = cluster.operator.run
    paths = ["/us/emptied", "/us/swapped", "/us/files/0", "/us/files/1"]
    for path in paths:
        run("data set", path, *SYNC)
    run("data set", "/outer/inner", "--regions", "us,eu")
    run("snapshot create", "/", "before")
    run("clone", "/us/swapped", "/us/next")

    mount.catch_up()
    for path in ["/us/emptied", "/us/swapped", "/outer/inner"]:
        shutil.rmtree(mount.local(path))
    mount.local("/us/emptied").mkdir()
    mount.local("/us/next").rename(mount.local("/us/swapped"))
    mount.local(paths.pop()).rename(mount.local("/ap/moved"))
    run("place set", "/outer", "--survive", "us,eu,ap")
    for path in ["/us/emptied", "/us/files/0", "/outer/inner"]:
        run("restore", path, "--from", "before", "--replace")

    cluster.operator.insist("doctor")
    surviving = dict.fromkeys(["/outer", "/outer/inner"], "outlives any region")
    assert promised(cluster) == dict.fromkeys([*paths, "/ap/moved"], SYNCED) | surviving


def test_policy_of_a_placed_tree_reaches_the_inodes_of_other_groups(cluster):
    mount = fill(cluster, "/us/early", "/us/late", "/us/links")
    run = cluster.operator.run
    mount.local("/us/early").rename(mount.local("/ap/early"))
    run("data set", "/ap", "--regions", "us")

    mount.catch_up()
    mount.local("/us/late").rename(mount.local("/ap/late"))
    mount.local("/ap/link").hardlink_to(mount.local("/us/links/0"))
    run("data set", "/ap", "--add", "eu")
    run("data set", "/us/links", "--none")
    assert is_copied(cluster, mount, "/ap/early/0")
    assert is_copied(cluster, mount, "/ap/late/0")
    assert is_copied(cluster, mount, "/ap/link")

    run("subvolume create", TEAM)
    run("tenant create", TENANT, "--write", TEAM)
    mount.catch_up()
    for name in ["kept", "loose"]:
        mount.local(f"{TEAM}/{name}").mkdir()
    run("place set", f"{TEAM}/kept", "--group", "ap")
    run("data set", f"{TEAM}/kept", "--regions", "us,eu")
    tenant = Mount(cluster.site, "tenant", "us")
    tenant.run("join", "--name", "one", stdin=run("tenant token", TENANT).stdout)
    tenant.options = f"tenant={TENANT},subvolume={TEAM}"
    tenant.boot()
    with pytest.raises(OSError, match="cross-device"):
        tenant.local("loose").rename(tenant.local("kept/loose"))


def test_exemption_ends_in_another_tree(cluster):
    mount = fill(cluster, "/us/one", "/us/one/part", "/us/one/part/exempt", "/us/two", "/us/loose")
    run = cluster.operator.run
    for path in ["/us/one", "/us/two"]:
        run("data set", path, *SYNC)
    run("data set", "/us/one/part/exempt", "--none")

    mount.catch_up()
    mount.local("/us/one/part").rename(mount.local("/us/two/part"))
    mount.local("/us/two/link").hardlink_to(mount.local("/us/loose/0"))
    run("data set", "/us/loose/0", "--regions", "us")
    cluster.operator.insist("doctor")
    assert is_copied(cluster, mount, "/us/two/part/exempt/new")
    assert is_copied(cluster, mount, "/us/two/link")


def test_failed_rename_leaves_its_source_as_it_was(cluster):
    fill(cluster, "/us/source", "/us/synced")
    cluster.operator.run("data set", "/us/synced", *SYNC)
    mount = cluster.new_mount("hasty", "us", "cache_size=0,deadline=10s")
    cluster.lose_bucket("eu")
    cluster.buckets["eu"].touch()

    with pytest.raises(OSError):
        mount.local("/us/source").rename(mount.local("/us/synced/source"))
    for name in ["0", "new"]:
        mount.local(f"/us/source/{name}").write_bytes(os.urandom(8000))
    assert "/us/source" not in cluster.operator.run("data list").stdout


def test_backup_has_the_way_to_a_group_and_doctor_misses_it(cluster):
    fill(cluster, "/us/inner")
    run = cluster.operator.run
    run("place set", "/us/inner", "--group", "ap")
    run("data set", "/us/inner", "--regions", "eu")

    def groups(region):
        return {path.name for path in cluster.buckets[region].glob("meta/*")}

    eventually("the backup of us to reach eu", lambda: groups("us") <= groups("eu"))
    for bucket in cluster.buckets.values():
        (bucket / "meta").rename(bucket / "deleted")
    assert findings(cluster, "no bucket has a checkpoint")
