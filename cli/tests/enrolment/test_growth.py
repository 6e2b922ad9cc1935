"""The commands of docs/deployment.md, from one server to the loss of all."""

import pytest
from lifetime.failures import eventually
from lifetime.life import files_with
from lifetime.services import Mount

from .common import grow, on_folder, read_anew, refusal, writer


def test_sample_grows_to_three_servers_and_loses_the_first(cluster):
    first = cluster.set_up("us", *on_folder(cluster, "us"))
    assert cluster.operator.ask("backup status")["restorable_to"]
    assert cluster.operator.ask("history status", "/")["window_seconds"] == 86400

    mount = cluster.blank(Mount, "app")
    token = cluster.operator.run("token client").stdout
    mount.variables = {"GLOBALFS_CACHE_SIZE": "64MiB", "GLOBALFS_CACHE_DIR": "cache"}
    mount.start("join", "--dir", ".", "--foreground", "--mount", "mnt", "--share-cache", "on", stdin=token)
    shared_at = mount.ready()["share_cache"]
    with writer(mount, "/work") as written:
        grow(cluster, 2)
        assert cluster.members("voter") == {group: ["us-1", "us-2", "us-3"] for group in ["global", "us"]}
        cluster.destroy(first)
        cluster.replace_disk(first)

    assert cluster.members("voter") == {group: ["us-2", "us-3", "us-4"] for group in ["global", "us"]}
    assert cluster.operator.ask("info", "/work")["group"] == "us"
    # None of the servers that list the mount now existed when it joined.
    eventually(
        "the shared cache to be listed",
        lambda: [one["address"] for one in cluster.operator.ask("cache list")["mounts"] if one["usage"]] == [shared_at],
    )
    read_anew(cluster, "us", written)
    cluster.operator.insist("status")


@pytest.mark.long
def test_two_regions_change_their_keys_and_come_back_from_the_recovery_file(cluster, store):
    run = cluster.operator.run
    cluster.set_up("us", *store.bucket("us-old"), "--encrypt")
    cluster.save_keys()
    mount = cluster.new_mount("app", "us", "cache_size=0")
    sleeper = cluster.install(Mount, "sleeper", "us", "")

    with writer(mount, "/work") as written:
        europe = grow(cluster, 3, "--region", "eu", *store.bucket("eu-old"))
        assert any("will be copied from us to s3://" in node.log.read_text() for node in europe)
        assert cluster.members("voter") == {"global": ["us-1"], "us": ["us-1"], "eu": ["eu-1", "eu-2", "eu-3"]}

        wrong = store.keys("wrong")
        store.valid.remove("wrong")
        assert "nothing was changed" in run("region set", "us", "--keys", wrong, codes=(3,)).stderr
        changed = europe[0].ask("region set", "us", "--keys", store.keys("us-new"), codes=(6,))
        assert changed["lacking"] == ["sleeper (client)"]
        store.valid.remove("us-old")
        sleeper.boot()
        run("key add")
        run("key activate", "--key-saved")
    with cluster.visit("eu") as far, writer(far, "/far") as more:
        pass
    written |= more
    assert cluster.operator.ask("info", "/far")["group"] == "eu"
    assert not list(mount.folder.glob("tls/c[ao]*.key*")), "a client has a server's secret"
    assert not [file for node in cluster.nodes.values() for file in files_with(b"hush", node.folder / node.name)]
    assert not any("hush" in machine.log.read_text() for machine in [mount, *cluster.nodes.values()])

    run("data status", "--wait")
    assert "unless the current recovery file is saved" in cluster.operator.insist("doctor").stdout
    cluster.save_keys()
    pasted = cluster.saved_keys[-1].decode().replace("\n", " ")
    run("backup verify", "--recovery", "/dev/stdin", stdin=pasted)
    assert "recovery file restore the files" in cluster.operator.insist("doctor").stdout

    cluster.await_backup()
    for machine in [*cluster.nodes.values(), mount, sleeper]:
        machine.kill()
    cluster.nodes.clear()
    store.valid.remove("eu-old")
    cluster.restore("--keys-of", f"eu={store.keys('eu-new')}")
    cluster.add_node("eu")
    assert cluster.members("voter") == {"global": ["us-1"], "us": ["us-1"], "eu": ["eu-1"]}
    read_anew(cluster, "eu", written)
    mount.run("join", "--dir", ".", stdin=run("token client").stdout)
    mount.boot()
    assert mount.local("/far/0").read_bytes() == written["/far/0"]


@pytest.mark.long
def test_third_region_spreads_global_and_an_operator_can_overrule_that(cluster):
    run = cluster.operator.run
    cluster.set_up("us", *on_folder(cluster, "us"))
    grow(cluster, 2)
    grow(cluster, 1, "--region", "eu", *on_folder(cluster, "eu"), "--no-copies")
    assert not any(group["regions"] for group in cluster.operator.ask("data list")["groups"])
    taken = ["--region", "ap", *on_folder(cluster, "eu")]
    assert "belongs to a cluster" in refusal(cluster, 9, "join", *cluster.place(), *taken, token=cluster.token())

    assert "group auto us" in run("group remove-voter", "us", "us-3").stderr
    assert "group auto us" in run("token server", "--replaces", "us-2", codes=(9,)).stderr
    grow(cluster, 1, "--region", "ap", *on_folder(cluster, "ap"))
    voters = cluster.members("voter")
    assert (voters["global"], voters["us"]) == (["ap-1", "eu-1", "us-1"], ["us-1", "us-2"])
    run("group auto", "us")
    eventually("the third voter", lambda: "us-3" in cluster.members("voter")["us"])

    cluster.nodes.pop("ap-1").kill()
    run("region failover", "ap", "--yes")
    run("node remove", "ap-1", "--lost")
    grow(cluster, 1, "--region", "sa", *on_folder(cluster, "sa"))
    assert cluster.members("voter")["global"] == ["eu-1", "sa-1", "us-1"]


@pytest.mark.long
def test_region_gets_another_bucket_with_other_keys(cluster, store):
    cluster.set_up("us", *store.bucket("old"))
    with writer(cluster.new_mount("app", "us", "cache_size=0"), "/work") as written:
        _, table, _, keys = store.bucket("new")
        cluster.operator.run("region set", "us", "--bucket", table.replace(" }", f', credentials_file = "{keys}" }}'))
        keys.unlink()
        store.valid.remove("old")
        grow(cluster, 1)
    read_anew(cluster, "us", written)


@pytest.mark.long
def test_client_copies_without_options_until_its_region_is_a_mirror(cluster):
    cluster.set_up("us", *on_folder(cluster, "us"))
    cluster.operator.run("region add", "eu", *on_folder(cluster, "eu"))
    client = cluster.install(Mount, "app", "eu", "")
    (client.folder / "file").write_text("text")
    client.run("copy", "file", "globalfs:/first")

    cluster.operator.run("region set", "eu", "--access", "read")
    client.run("copy", "--region", "us", "file", "globalfs:/second", codes=range(1, 10))
    with cluster.visit("us") as mount:
        assert [mount.local(path).exists() for path in ["/first", "/second"]] == [True, False]
