"""`globalfs import --follow`. The nodes and mounts run before any source exists, and have only their own certificates."""

import errno
import json
import os
import re
import threading
import time
import urllib.request
from contextlib import suppress

import pytest
from clouds import Front, Google, error
from machines import MIB, Cluster, eventually, fails, free_port
from test_import import Lake, contents, output_of


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Tests destroy sources, so this cluster would not pass the `fsck` at the end of `running`."""
    cluster = Cluster(tmp_path_factory.mktemp("follow-cluster"))
    try:
        cluster.found()
        yield cluster
    finally:
        cluster.stop()


def new_lake(cluster):
    with Front(Google()) as front:
        lake = Lake(cluster, front)
        yield lake
        output_of(cluster, "source", "unfollow", lake.name)
        assert {request.method for request in front.requests} <= {"GET", "HEAD"}, "a source is never written"


@pytest.fixture
def lake(cluster):
    yield from new_lake(cluster)


@pytest.fixture
def other_lake(cluster):
    yield from new_lake(cluster)


def follow_of(lake):
    """Also while a group is down."""
    sources = json.loads(output_of(lake.cluster, "source", "list", "--json", "--deadline", "3s"))["sources"]
    [follow] = [follow for source in sources if source["name"] == lake.name for follow in source["follows"]]
    return follow


def follow(lake, interval):
    """Returns after the nodes' first pass."""
    lake.run_import(f"--follow={interval}")
    eventually("the first pass", lambda: follow_of(lake)["current_as_of_unix_s"])
    return follow_of(lake)


def await_contents(top, files):
    def shows_files():
        # A file may be replaced or removed while it is read.
        with suppress(OSError):
            return contents(top) == files

    eventually("the files to show the objects", shows_files)


def alarms_of(lake):
    return [alarm for alarm in lake.cluster.status()["alarms"] if re.search(rf"\b{lake.name}\b", alarm["what"])]


def is_listing(request):
    """Not the search for an old version, which a reader of a changed object sends."""
    return not request.key and "versions" not in request.query


def listings(lake):
    return sum(map(is_listing, lake.front.requests))


def metric(text, name, lake, *labels):
    lines = [line for line in text.splitlines() if line.startswith(f'globalfs_source_{name}{{source="{lake.name}"')]
    [line] = [line for line in lines if all(label in line for label in labels)]
    return float(line.rsplit(" ", 1)[1])


def fetch(port, path):
    with urllib.request.urlopen(f"http://localhost:{port}/{path}") as response:
        return response.read().decode()


def test_additions_overwrites_and_deletions_appear_in_every_region_until_unfollow(cluster, lake):
    files = lake.put({name: os.urandom(5000) for name in ["same", "overwritten", "deleted/file"]})
    follow(lake, "1s")
    lake.files("ours").write_bytes(b"ours")

    files |= lake.put({"overwritten": b"new", "added/large": os.urandom(9 * MIB)}) | {"ours": b"ours"}
    lake.delete("deleted/file")
    del files["deleted/file"]
    await_contents(lake.files(), files)
    with cluster.mounting("cache_size=0", region="ap") as mount:
        await_contents(mount / lake.target[1:], files)
    assert alarms_of(lake) == []

    assert cluster.json("source", "unfollow", lake.name)["unfollowed"] == 1
    assert lake.report()["follows"] == []
    eventually(
        "the node to stop",
        lambda: f'age_seconds{{source="{lake.name}"' not in output_of(cluster, "status", "--metrics"),
    )
    time.sleep(1)
    listed = listings(lake)
    time.sleep(3)
    assert listings(lake) == listed and contents(lake.files()) == files
    assert "is not followed" in cluster.command("source", "unfollow", lake.name).stdout
    assert "there is no source" in cluster.command("source", "unfollow", "none", code=3).stderr


def test_read_of_a_changed_object_refreshes_only_its_file_and_at_once(lake):
    lake.put({name: os.urandom(5000) for name in ["overwritten", "deleted", "unread"]})
    follow(lake, "1h")
    listed = listings(lake)
    lake.put({"overwritten": b"new", "unread": b"new"})
    lake.delete("deleted")

    with fails(errno.EIO):
        lake.files("overwritten").read_bytes()
    # The failed read waits only some seconds for the refresh, which a busy machine may exceed.
    eventually("the refresh", lambda: lake.files("overwritten").stat().st_size == 3)
    assert lake.files("overwritten").read_bytes() == b"new" and listings(lake) == listed

    with fails(errno.EIO):
        lake.files("deleted").read_bytes()
    eventually("the removal", lambda: not lake.files("deleted").exists())
    assert lake.files("unread").stat().st_size == 5000
    eventually("the alarm to end", lambda: alarms_of(lake) == [])


def test_slices_that_a_snapshot_keeps_are_not_asked_for_again(cluster, lake):
    lake.put({"file": os.urandom(5000)})
    follow(lake, "1h")
    cluster.command("snapshot", "create", lake.target, lake.name)
    lake.put({"file": b"new"})
    await_contents(lake.files(), {"file": b"new"})

    eventually("the alarm to end", lambda: alarms_of(lake) == [])
    requests = len(lake.front.requests)
    time.sleep(3)
    assert len(lake.front.requests) == requests


def test_hanging_pass_holds_up_neither_another_source_nor_a_refresh(lake, other_lake):
    lake.put({"file": os.urandom(5000)})
    other_files = other_lake.put({"file": b"file"})
    follow(lake, "1s")
    follow(other_lake, "1s")
    is_held, may_go_on = threading.Event(), threading.Event()

    def hold_listing(request):
        if is_listing(request):
            is_held.set()
            may_go_on.wait()

    lake.front.fault = hold_listing
    try:
        eventually("the listing", is_held.is_set)
        await_contents(other_lake.files(), other_files | other_lake.put({"added": b"added"}))
        await_contents(lake.files(), lake.put({"file": b"new"}))
    finally:
        may_go_on.set()


def test_failing_passes_are_told_and_delete_nothing(cluster, lake):
    files = lake.put({"file": b"file"})
    follow(lake, "1s")
    lake.front.fault = lambda request: None if request.key else error(403, "AccessDenied")

    [alarm] = eventually("the alarm", lambda: alarms_of(lake))
    assert "has not been imported" in alarm["what"] and "AccessDenied" in follow_of(lake)["problem"]
    assert "AccessDenied" in cluster.command("source", "list").stderr
    assert metric(output_of(cluster, "status", "--metrics"), "pass_failing", lake) == 1
    assert contents(lake.files()) == files

    lake.front.fault = lambda _: None
    await_contents(lake.files(), files | lake.put({"added": b"added"}))
    eventually("the alarm to end", lambda: alarms_of(lake) == [])


def test_nodes_and_mounts_use_replaced_keys_without_a_restart(cluster, lake):
    files = lake.put({"file": b"file"})
    follow(lake, "1s")
    keys = lake.keys.read_text().replace("= test", "= renewed")
    lake.keys = cluster.root / f"{lake.name}-renewed.keys"
    lake.keys.write_text(keys)

    def refuse_old_keys(request):
        return None if "renewed" in request.headers["authorization"] else error(403, "InvalidAccessKeyId")

    lake.front.fault = refuse_old_keys
    lake.run_import("--replace-keys")
    await_contents(lake.files(), files | lake.put({"added": b"added"}))


def test_large_listing_stretches_the_interval_and_its_cost_is_shown(cluster, lake):
    lake.put({str(number): b"file" for number in range(190)})
    status = follow(lake, "1s")

    # The server lists 20 names a page.
    assert status["requests_per_pass"]["listings"] >= 10
    assert status["interval_seconds"] == 1 and status["effective_interval_seconds"] >= 10
    assert 0 < status["requests_per_day"]["listings"] <= 86400
    assert status["current_as_of_unix_s"] <= time.time() and not status["is_stale"]
    assert re.search(rf"{lake.name}/set .* \d+ listings", cluster.command("source", "list").stdout)
    metrics = output_of(cluster, "status", "--metrics")
    assert metric(metrics, "interval_seconds", lake) >= 10
    assert metric(metrics, "requests_total", lake, 'kind="listing"') >= 10


def test_unreadable_file_of_a_source_that_is_not_followed_is_a_problem_until_it_is_replaced(cluster, lake):
    lake.put({"file": os.urandom(5000)})
    lake.run_import()
    lake.put({"file": b"new"})
    with fails(errno.EIO):
        lake.files("file").read_bytes()

    [alarm] = eventually("the alarm", lambda: alarms_of(lake))
    assert alarm["is_problem"] and lake.name in cluster.command("status", code=5).stdout
    assert metric(output_of(cluster, "status", "--metrics"), "unreadable_slices", lake) == 1
    assert lake.files("file").stat().st_size == 5000
    lake.run_import()
    eventually("the alarm to end", lambda: alarms_of(lake) == [])


def test_another_node_follows_when_the_first_is_killed_and_that_one_then_serves_the_figures(cluster, lake):
    # Only the global group outlives every node.
    lake.target = f"/{lake.name}"
    files = lake.put({"file": b"file"})
    node = follow(lake, "1s")["node"]
    top = lake.files()
    metrics, console = free_port(), free_port()

    with cluster.without_node(node, "--metrics", metrics, "--console", console):
        await_contents(top, files | lake.put({"added": b"added"}))
        eventually("the successor's report", lambda: follow_of(lake)["node"] not in (node, None))

    def follows_in_console():
        sources = json.loads(fetch(console, "sources.json")).get("sources", [])
        return [follow for source in sources if source["name"] == lake.name for follow in source["follows"]]

    eventually("the console", lambda: any(follow["current_as_of_unix_s"] for follow in follows_in_console()))

    def only_the_follower_has_metrics():
        has_metrics = f'globalfs_source_age_seconds{{source="{lake.name}"' in fetch(metrics, "metrics")
        return has_metrics == (follow_of(lake)["node"] == node)

    eventually("the node's metrics", only_the_follower_has_metrics)
