"""Each command that `doctor` prints clears its finding, and the nodes repair what only adds safety."""

import os
import re
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from lifetime.failures import eventually

HEALTH = Path(__file__).parents[3] / "services/health/src"


def findings(cluster, words):
    points = cluster.operator.ask("doctor", codes=(0, 5))["points"]
    return [point for point in points if words in point["what"] and point["severity"] != "good"]


def promised(cluster):
    return {one["subject"]: one["promise"] for one in cluster.operator.ask("doctor", codes=(0, 5))["promises"]}


def mend(cluster, words, command):
    """Runs the remedy of the finding with these words, which must begin with that command."""
    eventually(f"doctor to say {words!r}", lambda: findings(cluster, words))
    lines = dict.fromkeys(line for point in findings(cluster, words) for line in point["remedy"]["commands"])
    assert lines and next(iter(lines)).startswith(f"globalfs {command}"), lines
    for line in lines:
        cluster.operator.paste(line)
    assert not findings(cluster, words)


def fill(cluster, *directories, files=3):
    mount = cluster.new_mount("writer", "us", "cache_size=0")
    for directory in directories:
        mount.local(directory).mkdir()
        for number in range(files):
            mount.local(f"{directory}/{number}").write_bytes(os.urandom(8000))
    return mount


def kill_at(cluster, words, command, *arguments):
    process = cluster.operator.spawn(command, *arguments)
    assert any(words in line for line in process.stdout)
    process.kill()
    process.wait()


def test_sample_runs_every_kind_of_remedy():
    source = "".join(file.read_text() for file in HEALTH.rglob("*.rs"))
    printed = {" ".join(words) for words in re.findall(r'(?:command|then)\(&\[\s*"(\w+)",\s*"([\w-]+)"', source)}
    tested = set(re.findall(r'mend\(cluster, .*, "(\w+ [\w-]+)', Path(__file__).read_text()))
    # Only data of an old release need it, and the nodes clear that finding by themselves before a test could.
    assert printed == tested | {"upgrade finish"}


@pytest.mark.long
def test_doctor_leads_a_bare_cluster_to_safety(cluster):
    cluster.switch_history_off()
    fill(cluster, "/us/work")
    run = cluster.operator.run
    assert len(run("doctor").stdout.splitlines()) <= 24

    mend(cluster, "their only copy is in us", "data set")
    mend(cluster, "the backup is off", "backup on")
    mend(cluster, "are lost after", "history on")
    for node in ["eu-1", "ap-1"]:
        run("group remove-learner", "us", node)
    mend(cluster, "only the backup may be left of /us", "region follow")
    for _ in range(2):
        cluster.add_node("us")
    mend(cluster, "work can stop in /us, /eu, /ap until it is back", "group add-voter")


class OneObject(BaseHTTPRequestHandler):
    """A public bucket with the object `file`."""

    def do_HEAD(self):
        fields = "<Key>file</Key><Size>4</Size><LastModified>2020-01-01T00:00:00Z</LastModified><ETag>1</ETag>"
        listing = f"<ListBucketResult><Contents>{fields}</Contents></ListBucketResult>"
        self.body = b"data" if self.path.endswith("/file") else listing.encode()
        if wanted := self.headers.get("range"):
            first, last = wanted.removeprefix("bytes=").split("-")
            size = len(self.body)
            self.body = self.body[int(first) : int(last) + 1]
            self.send_response(206)
            self.send_header("content-range", f"bytes {first}-{int(first) + len(self.body) - 1}/{size}")
        else:
            self.send_response(200)
        self.send_header("content-length", len(self.body))
        self.send_header("etag", '"1"')
        self.send_header("last-modified", "Wed, 01 Jan 2020 00:00:00 GMT")
        self.end_headers()

    def do_GET(self):
        self.do_HEAD()
        self.wfile.write(self.body)


@pytest.mark.long
def test_doctor_ends_the_dependence_on_a_source(cluster):
    fill(cluster, "/us/work")
    with ThreadingHTTPServer(("127.0.0.1", 0), OneObject) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        endpoint = f"http://127.0.0.1:{server.server_port}"
        cluster.operator.run("import", "s3://lake", "/us/lake", "--anonymous", "--endpoint", endpoint)
        mend(cluster, "need s3://lake", "source adopt")
        server.shutdown()
    assert cluster.new_mount("reader", "eu", "cache_size=0").local("/us/lake/file").read_bytes() == b"data"


@pytest.mark.long
def test_doctor_mends_broken_promises(cluster):
    awkward = "/us/it's `a` $tree"
    mount = fill(cluster, "/orders", awkward)
    run = cluster.operator.run
    run("place set", "/orders", "--survive", "us,eu,ap")
    run("data set", awkward, "--regions", "us,eu", "--sync", 1)
    run("data status", "--wait")
    run("doctor")

    assert "breaks the promise" in run("group remove-learner", "us", "eu-1").stderr
    assert 'globalfs_promises{verdict="broken"} 1' in run("status", "--metrics", codes=(5,)).stdout
    assert "is broken" in run("explain", f"{awkward}/0").stdout
    mend(cluster, "eu has no replica", "region follow")
    run("group remove-voter", "us-eu-ap", "ap-1")
    mend(cluster, "which would stop without", "place set")

    shutil.rmtree(mount.local(awkward))
    mount.local(awkward).mkdir()
    mend(cluster, "was removed with its promise", "data set")
    shutil.rmtree(cluster.buckets["eu"] / "blobs")
    mend(cluster, "is being repaired", "data status")
    # History keeps the three files of the removed tree, so they are copied again too.
    assert len(list(cluster.buckets["eu"].glob("blobs/*/*"))) == 6
    cluster.lose_bucket("ap")
    mend(cluster, "was emptied or replaced", "region set")

    cluster.destroy(cluster.nodes["eu-1"])
    assert cluster.operator.ask("doctor", codes=(5,))["verdict"] == "broken"
    cluster.operator.insist("region failover", "eu", "--yes")
    advice = " ".join(point["remedy"]["advice"] for point in findings(cluster, "region eu was given up"))
    assert "globalfs region return eu" in advice
    for line in re.findall(r"permanently lost, run `(.*?)`\.", advice, re.DOTALL):
        cluster.operator.paste(line)
    assert not findings(cluster, "region eu was given up")


@pytest.mark.long
def test_doctor_follows_interrupted_commands(cluster):
    fill(cluster, "/orders")
    run = cluster.operator.run
    kill_at(cluster, "waiting for mounts", "place set", "/orders", "--survive", "us,eu,ap")
    assert "globalfs place set /orders --survive us,eu,ap" in run("status", codes=(0, 5)).stdout
    run("doctor", codes=(5,))
    cluster.operator.insist("doctor")

    folder, settings = cluster.new_bucket()
    kill_at(cluster, "waiting 15 s", "region set", "eu", "--bucket", settings)
    eventually("the nodes to fill the new bucket", lambda: len(list(folder.glob("blobs/*/*"))) == 3)
    [command] = cluster.operator.ask("status", codes=(5,))["unfinished_commands"]
    run("doctor", "--forget", command["id"])
    cluster.operator.insist("doctor")

    # Nobody mounts the region, and nobody asks.
    shutil.rmtree(cluster.buckets["ap"] / "blobs")
    (cluster.buckets["ap"] / "globalfs-bucket").unlink()
    shutil.rmtree(folder / "blobs")
    assert "/orders/0" in run("region risk", "us", codes=(5,)).stdout
    eventually("the nodes to refill the bucket", lambda: len(list(cluster.buckets["ap"].glob("blobs/*/*"))) == 3)


@pytest.mark.long
def test_doctor_tells_where_a_promise_ends(cluster):
    mount = fill(cluster, "/us/tree", "/us/tree/full", "/us/other", "/us/other/part", "/us/private")
    run = cluster.operator.run
    for path in ["/us/tree", "/us/other", "/us/private/0"]:
        run("data set", path, "--regions", "us,eu", "--sync", 1)
    run("data set", "/us/other/part", "--none")
    assert findings(cluster, "less than the rest: /us/other/part")

    mount.catch_up()
    mount.local("/us/other/part").rename(mount.local("/us/tree/part"))
    assert promised(cluster)["/us/tree/part"] == "has copies in us, eu with --sync 1"
    shutil.rmtree(mount.local("/us/other"))
    assert findings(cluster, "has made: /us/other")
    mount.local("/us/private/1").rename(mount.local("/us/private/0"))
    mend(cluster, "/us/private/0 was removed", "data set")

    with pytest.raises(OSError, match="not empty"):
        mount.local("/us/private").rename(mount.local("/us/tree/full"))
    abroad = [file.read_bytes() for file in cluster.buckets["eu"].glob("blobs/*/*")]
    assert mount.local("/us/private/2").read_bytes() not in abroad


@pytest.mark.long
def test_doctor_amid_other_commands_and_without_a_quorum(cluster):
    trees = [f"/us/{number}" for number in range(4)]
    fill(cluster, *trees)
    run = cluster.operator.run
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda at: run("data set", trees[at // 2], "--add", ["eu", "ap"][at % 2]), range(8)))
        list(pool.map(lambda _: run("group list"), range(32)))
    assert promised(cluster) == dict.fromkeys(trees, "has copies in eu, ap")

    run("group create", "near", "--on", "us-1")
    for name in ["eu-1", "ap-1"]:
        cluster.nodes[name].kill()
    assert findings(cluster, "eu")
    assert "stays as it was recorded" in run("place set", trees[0], "--group", "near", "--no-move").stderr


@pytest.mark.long
def test_doctor_knows_emptied_blobs_and_the_promise_of_a_dead_group(cluster):
    fill(cluster, "/ap/copied", "/us/single")
    run = cluster.operator.run
    run("data set", "/ap", "--regions", "us,eu")
    run("data status", "--wait")
    for blob in cluster.buckets["us"].glob("blobs/*/*"):
        blob.write_bytes(b"")
    run("doctor", codes=(5,))
    eventually("doctor to name the loss", lambda: findings(cluster, "contents in /us are in no bucket"))

    for node in ["us-1", "eu-1"]:
        run("group remove-learner", "ap", node)
    cluster.nodes["ap-1"].kill()
    assert findings(cluster, "/ap (has copies in us, eu) cannot be confirmed")


@pytest.mark.long
def test_doctor_backs_up_what_enters_a_group(cluster):
    mount = fill(cluster, "/us/guest")
    cluster.operator.run("data set", "/ap", "--regions", "ap,eu")
    mount.catch_up()
    mount.local("/us/guest").rename(mount.local("/ap/guest"))
    content = mount.local("/ap/guest/0").read_bytes()
    cluster.operator.run("data status", "--wait")
    cluster.await_backup()

    for machine in [mount, *cluster.nodes.values()]:
        cluster.destroy(machine)
    cluster.lose_bucket("us")
    cluster.operator.run("backup restore", "--yes", "--keys", "tls/content.keys", "--accept-loss", codes=(0, 5, 6))
    cluster.found_nodes()
    with cluster.visit("ap") as reader:
        assert reader.local("/ap/guest/0").read_bytes() == content


@pytest.mark.long
@pytest.mark.parametrize("durability", ["call", "fsync"])
def test_surviving_tree_is_not_renamed_below_a_directory_of_one_region(cluster, durability):
    fill(cluster, "/orders")
    cluster.operator.run("place set", "/orders", "--survive", "us,eu,ap")
    mount = cluster.new_mount("mover", "eu", f"durability={durability}")

    assert len(os.listdir(mount.local("/orders"))) == 3
    with pytest.raises(PermissionError):
        mount.local("/orders").rename(mount.local("/eu/orders"))
