"""Keys are read once, tried where they will be used, and only then committed."""

import threading
import time
import tomllib

import pytest
from lifetime.services import Node

from .common import grow, read_anew, refusal, writer

pytestmark = pytest.mark.long


def test_machines_get_the_needed_lines_of_piped_keys(cluster, store):
    others = "# was: private\nDB_PASSWORD=private\n[payroll]\naws_secret_access_key = private\n"
    *options, file = store.bucket("old")
    old = file.read_text()
    file.write_text("aws_secret_access_key = private\n" + old.replace("\n", " # private\n") + others)
    cluster.set_up("us", *options, file)
    mount = cluster.new_mount("app", "us", "cache_size=0")
    assert (mount.folder / "keys/us.0").read_text() == old

    new = store.keys("new").read_text()
    with writer(mount, "/work") as written:
        assert "it is empty" in cluster.operator.run("region set", "us", "--keys", "/dev/stdin", codes=(3,)).stderr
        cluster.operator.run("region set", "us", "--keys", "/dev/stdin", stdin=new + others)
        store.valid.remove("old")
    assert (mount.folder / "keys/us.0").read_text() == new
    read_anew(cluster, "us", written)


def test_old_keys_can_be_deleted_only_when_no_region_has_them(cluster, store):
    *bucket, file = store.bucket("old")
    cluster.set_up("us", *bucket, file)
    grow(cluster, 1, "--region", "eu", *store.bucket("old"))
    run = cluster.operator.run
    for _ in range(2):
        run("region set", "us", *bucket, store.keys("interim"), codes=(6,))
    for _ in range(2):
        assert "region eu uses them" in run("region set", "us", "--keys", store.keys("new"), codes=(6,)).stdout

    reworded = "\n".join(reversed(store.keys("old").read_text().splitlines()))
    run("region set", "eu", "--keys", "/dev/stdin", stdin=reworded)
    run("region set", "eu", *store.bucket("old"))
    run("region set", "us", "--keys", store.keys("new"), codes=(6,))
    for region in ["eu", "us"]:
        assert "can be deleted" in run("region set", region, "--keys", store.keys("new")).stdout


def test_bucket_that_works_only_in_the_shell_is_refused(cluster, store):
    cluster.set_up("us", *store.bucket("old"))
    shell = {"AWS_ACCESS_KEY_ID": "new", "AWS_SECRET_ACCESS_KEY": "hush"}
    said = cluster.operator.run("region set", "us", *store.bucket("new")[:2], variables=shell, codes=(3,)).stderr
    assert "server us-1" in said
    assert "nothing was changed" in said


def test_store_that_denies_missing_objects_is_refused(cluster, store):
    store.denies_missing = True
    assert "s3:ListBucket" in refusal(cluster, 3, "setup", *cluster.place(), "--region", "us", *store.bucket("us"))


def test_file_of_keys_can_allow_its_http_endpoint(cluster, store):
    _, table, _, file = store.bucket("us")
    bucket = tomllib.loads(f"bucket = {table}")["bucket"]
    options = ["--bucket", bucket["url"], "--keys", file]
    file.write_text(f"{file.read_text()}aws_endpoint = {bucket['endpoint']}\n")
    assert "allow_http" in refusal(cluster, 3, "setup", *cluster.place(), "--region", "us", *options)

    file.write_text(f"{file.read_text()}allow_http = true\n")
    cluster.set_up("us", *options)
    with writer(cluster.new_mount("app", "us", "cache_size=0"), "/work") as written:
        pass
    read_anew(cluster, "us", written)


def test_repeated_change_counts_a_client_that_has_joined_since(cluster, store):
    cluster.set_up("us", *store.bucket("old"))
    cluster.operator.run("region set", "us", "--keys", store.keys("new"))
    cluster.new_mount("app", "us", "cache_size=0")
    assert cluster.operator.ask("region set", "us", "--keys", store.keys("new"))["lacking"] == []


def test_of_two_founders_one_wins_without_conditional_puts(cluster, store):
    both = threading.Barrier(2, timeout=30)

    def race(request):
        request.pop("HTTP_IF_NONE_MATCH", None)
        if request["REQUEST_METHOD"] == "PUT" and request["PATH_INFO"].endswith("globalfs-bucket"):
            time.sleep(0.4 * both.wait())

    store.before_request = race
    options = ["--region", "us", *store.bucket("us")]
    rivals = [cluster.blank(Node) for _ in range(2)]
    for node in rivals:
        node.start("setup", *cluster.place(), *options)
    loser, winner = sorted(rivals, key=Node.has_started)
    assert loser.process.returncode == 9
    assert not (loser.folder / "cluster.toml").exists()
    cluster.adopt(winner)


def test_new_keys_keep_their_endpoint_and_cannot_lead_to_a_copy(cluster, store):
    bucket, copy = (tomllib.loads(f"bucket = {store.bucket('old')[1]}")["bucket"] for _ in range(2))
    alias = bucket["endpoint"].replace("127.0.0.1", "localhost")
    file = store.keys("old")
    file.write_text(f"{file.read_text()}aws_endpoint = {bucket['endpoint']}\nallow_http = true\n")
    server = cluster.set_up("us", "--bucket", bucket["url"], "--keys", file)

    def copy_only_the_stamp(request):
        if request["HTTP_HOST"] in alias and "globalfs-bucket" not in request["PATH_INFO"]:
            for part in ["PATH_INFO", "RAW_URI", "REQUEST_URI"]:
                request[part] = request[part].replace(*(one["url"].removeprefix("s3://") for one in [bucket, copy]))

    change = ["region set", "us", "--keys", "/dev/stdin"]
    moved = f"{store.keys('new').read_text()}aws_endpoint = {alias}\n"
    store.before_request = copy_only_the_stamp
    assert "only a copy" in cluster.operator.run(*change, stdin=moved, codes=(3,)).stderr
    store.valid.remove("old")
    assert "--force" in cluster.operator.run(*change, stdin=moved, codes=(3,)).stderr
    store.valid.add("old")

    store.before_request = lambda request: None
    cluster.operator.run(*change, stdin=moved)
    # Should the endpoint get lost, the request still stays on this machine.
    cluster.operator.run(*change, stdin=store.keys("newer").read_text(), variables={"HTTPS_PROXY": alias})
    assert alias in (server.folder / "keys/us.0").read_text()


def test_region_cannot_have_its_bucket_in_an_imported_folder(cluster, store):
    cluster.set_up("us", *store.bucket("us"))
    _, table, _, keys = store.bucket("lake")
    lake = tomllib.loads(f"bucket = {table}")["bucket"]
    access = ["--keys", keys, "--endpoint", lake["endpoint"]]
    (cluster.operator.folder / "file").write_text("text")
    cluster.operator.run("copy", "file", f"{lake['url']}/set/file", *access)
    cluster.operator.run("import", f"{lake['url']}/set", "/set", "--name", "lake", *access)

    inside = ["--bucket", table.replace(lake["url"], f"{lake['url']}/set/blobs"), "--keys", keys]
    assert "source lake" in refusal(cluster, 2, "join", *cluster.place(), "--region", "eu", *inside, token=cluster.token())
    assert "source lake" in cluster.operator.run("region set", "us", *inside, codes=(2,)).stderr
