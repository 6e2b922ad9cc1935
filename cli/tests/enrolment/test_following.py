"""`follow = "auto"` in five regions."""

import itertools
import os
import shutil

import pytest
from lifetime.failures import eventually, within

pytestmark = pytest.mark.long

REGIONS = ["us", "eu", "ap", "sa", "af"]
UNFOLLOW_SECONDS = 20


def regions_of(cluster, group):
    return {cluster.nodes[member["node"]].region for member in cluster.groups()[group]}


def found_regions(cluster):
    cluster.buckets = {region: cluster.site.root / "buckets" / region for region in REGIONS}
    cluster.set_up("us", "--bucket", cluster.buckets["us"], unfollow=f"{UNFOLLOW_SECONDS}s")
    for region in REGIONS[1:]:
        cluster.join(cluster.token(), "--region", region, "--bucket", cluster.buckets[region])


def test_learners_follow_reads_and_promises(cluster):
    found_regions(cluster)
    run = cluster.operator.run
    assert [len(regions_of(cluster, group)) for group in ["global", *REGIONS]] == [5, 3, 3, 3, 3, 3]

    content = os.urandom(100_000)
    writer = cluster.new_mount("writer", "us", "cache_size=0")
    writer.local("/work").mkdir()
    writer.local("/work/file").write_bytes(content)
    assert "af can read only the names in /, group af," in " ".join(run("doctor", codes=(0, 5)).stdout.split())

    reader = cluster.new_mount("reader", "af", "cache_size=0")
    names = itertools.count()

    def read_with_replicas():
        assert reader.local("/work/file").read_bytes() == content
        # Without a change, the mount would answer from its cache.
        writer.local(f"/work/{next(names)}").touch()
        assert "file" in os.listdir(reader.local("/work"))
        return regions_of(cluster, "us")

    eventually("a learner near the reader", lambda: "af" in read_with_replicas())
    eventually("an idle learner to go", lambda: len(read_with_replicas()) == 3)
    assert "af" in regions_of(cluster, "us")

    # Nobody reads in these three, so only the promise keeps their learners.
    run("data set", "/work", "--tree", "--regions", "eu,ap,sa", "--sync", 1)
    assert all(regions_of(cluster, group) >= {"eu", "ap", "sa"} for group in REGIONS)
    eventually("the reader's learner to go", lambda: "af" not in regions_of(cluster, "us"))
    writer.local("/work/later").write_bytes(content)
    reader.catch_up()
    assert reader.local("/work/later").read_bytes() == content
    run("data status", "--wait")
    run("doctor")

    # The file takes its policy along, and outlives the promise.
    writer.local("/other").mkdir()
    writer.local("/work/later").rename(writer.local("/other/later"))
    shutil.rmtree(writer.local("/work"))
    assert not within(2 * UNFOLLOW_SECONDS, lambda: len(regions_of(cluster, "us")) < 4)
    writer.local("/other/later").write_bytes(content)

    run("region set", "af", "--follow", "true")
    run("region set", "sa", "--access", "read")
    eventually("all learners", lambda: all(regions_of(cluster, group) >= {"af", "sa"} for group in REGIONS))


def test_tree_outlives_a_region_although_its_writer_has_seen_a_far_group(cluster):
    found_regions(cluster)
    run = cluster.operator.run
    writer = cluster.new_mount("writer", "us", "cache_size=0")
    for name in "orders", "far":
        writer.local(f"/{name}").mkdir()
    run("place set", "/far", "--group", "af")
    run("place set", "/orders", "--survive", "us,eu,ap")
    run("group create", "later", "--on", "af-1")
    assert all(regions_of(cluster, group) >= {"us", "eu", "ap"} for group in cluster.groups())

    content = os.urandom(100_000)
    cluster.nodes["ap-1"].kill()
    writer.local("/far/seen").touch()
    writer.local("/orders/file").write_bytes(content)
    assert "the losses in group ap are unknown" in " ".join(run("doctor", codes=(5,)).stdout.split())

    assert "the servers add more" in run("region failover", "ap", "--yes").stderr
    writer.local("/far/seen").unlink()
    writer.local("/orders/later").write_bytes(content)
    run("data set", "/orders", "--tree", "--add", "af")
    reader = cluster.new_mount("reader", "eu", "cache_size=0")
    assert [file.read_bytes() for file in reader.local("/orders").iterdir()] == [content] * 2


def test_only_an_accepted_promise_ends_auto_and_only_in_its_regions(cluster):
    buckets = cluster.buckets = {region: cluster.site.root / "buckets" / region for region in REGIONS}
    cluster.set_up("us", "--bucket", buckets["us"])
    cluster.join(cluster.token(), "--region", "eu", "--bucket", buckets["eu"])
    operator = cluster.operator
    promise = ["data set", "/", "--regions", "us,eu", "--sync", 1]

    def automatic():
        return [region["name"] for region in operator.ask("region list")["regions"] if region["follow_auto"]]

    away = buckets["eu"].rename(buckets["sa"])
    operator.run(*promise, codes=(3, 4))
    assert automatic() == ["us", "eu"]
    away.rename(buckets["eu"])

    file = operator.home / "cluster.toml"
    original = file.read_text()
    file.write_text(original.replace("[[region]]", '[[region]]\nfollow = "auto"'))
    assert 'remove its `follow = "auto"`' in operator.run(*promise, codes=(3,)).stderr
    file.write_text(original)

    operator.run(*promise)
    operator.run("region add", "ap", "--bucket", buckets["ap"])
    assert automatic() == ["ap"]

    assert "writers in / wait for region eu" in operator.run("region set", "eu", "--follow", "auto").stderr
    assert "writers" not in operator.run("region set", "ap", "--follow", "no").stderr
    operator.run("region set", "eu", "--follow", "yes")
    assert automatic() == []
