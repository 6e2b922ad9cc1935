"""A cluster that has grown from one server, while its machines keep their first files."""

import os
from contextlib import suppress

import pytest
from lifetime.cluster import Cluster
from lifetime.failures import eventually
from lifetime.services import Mount, Node

pytestmark = pytest.mark.long


def test_growth_outlives_the_first_server(sites):
    cluster = Cluster(sites())
    cluster.found(regions=["us"])
    run = cluster.operator.run
    stale = cluster.install(Mount, "laptop", "us", "client.laptop")
    wiped = cluster.install(Node, "us-1", "us", "node.us-1")
    second = cluster.add_node("us")
    for group in cluster.groups():
        run("group add-voter", group, second)
        assert "two voters" in run("status").stdout
    run("group auto")
    cluster.add_node("us")
    eventually("three voters", lambda: all(len(voters) == 3 for voters in cluster.members("voter").values()))
    stale.run("status")

    cluster.destroy(cluster.nodes["us-1"])
    assert "node drain" in stale.run("status", codes=(5,)).stdout
    stale.point.mkdir()
    stale.start("mount", "--foreground", stale.point)
    stale.ready()
    stale.local("/file").write_text("written")
    assert not run("node add", "late", "--region", "us", "--address", cluster.site.address()).stderr
    assert "late" in stale.run("status", codes=(5,)).stdout

    wiped.boot("--initialise")
    eventually("the node to say that it is alone", lambda: "names no other node" in wiped.log.read_text())


def test_growth_follows_a_new_address_and_a_late_bucket(cluster):
    run = cluster.operator.run
    mount = cluster.new_mount("writer", "us", "cache_size=0")
    mount.local("/eu/before").write_text("x")
    moved = cluster.nodes["eu-1"]
    moved.stop()
    run("node set", "eu-1", "--address", cluster.site.address())
    moved.receive(cluster.operator, "cluster.toml")
    moved.boot()
    moved.ready()
    mount.local("/eu/after").write_text("x")
    mount.insist("status")

    # A relative path leads nowhere on a machine that has not been given it, like missing credentials.
    (cluster.operator.folder / "far").mkdir()
    run("region add", "sa", "--bucket", "far")
    far = cluster.install(Mount, "far", "sa", "client.sa")
    (far.folder / "far").symlink_to(cluster.operator.folder / "far")
    far.options = "cache_size=0"
    far.boot()
    content = os.urandom(8000)
    far.local("/us/far").write_bytes(content)
    eventually("the mount to miss the bucket", lambda: "not usable" in mount.log.read_text())
    assert "cannot use the bucket of sa" in run("doctor").stdout

    def reads():
        with suppress(OSError):
            return mount.local("/us/far").read_bytes() == content

    (mount.folder / "far").symlink_to(cluster.operator.folder / "far")
    eventually("the running mount to use the bucket", reads)

    run("group create", "fresh", "--on", "ap-1")
    run("place set", "/fresh", "--group", "fresh")
    stamp = "globalfs-bucket"
    (cluster.buckets["eu"] / stamp).write_bytes((cluster.buckets["us"] / stamp).read_bytes())
    run("doctor")
    assert "belongs to region" in run("status", codes=(5,)).stdout
