"""Keys are read once, tried where they will be used, and only then committed."""

import tomllib

import pytest

from .common import grow, read_anew, refusal, writer

pytestmark = pytest.mark.long


def test_machines_get_the_needed_lines_of_piped_keys(cluster, store):
    others = "# was: private\nDB_PASSWORD=private\n[payroll]\naws_secret_access_key = private\n"
    *options, file = store.bucket("old")
    old = file.read_text()
    file.write_text(old + others)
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
    cluster.set_up("us", *store.bucket("old"))
    grow(cluster, 1, "--region", "eu", *store.bucket("old"))
    run = cluster.operator.run
    for _ in range(2):
        assert "region eu uses them" in run("region set", "us", "--keys", store.keys("new"), codes=(6,)).stdout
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
