"""What commands say when something is missing."""

import os

from machines import BINARY, run


def test_a_mistyped_region_gets_one_line_and_no_log(cluster, tmp_path):
    [line] = cluster.command("mount", "--region", "eur", tmp_path, code=3).stderr.splitlines()
    assert "eur" in line


def test_a_silent_group_and_a_silent_node_are_named(cluster):
    with cluster.without_node("ap-1"):
        assert "from group ap " in cluster.command("data", "list", code=4).stderr
        assert "no answer from ap-1" in cluster.command("group", "remove-learner", "us", "eu-1").stderr
    cluster.command("group", "add-learner", "us", "eu-1")
    cluster.command("group", "auto", "us")


def test_a_tenant_without_its_certificate_is_told_to_join(cluster, tmp_path):
    cluster.command("tenant", "create", "careless", "--write", cluster.subvolume())
    machine = tmp_path / "machine"
    run(BINARY, "join", "--dir", machine, input=cluster.command("tenant", "token", "careless").stdout)
    (machine / "tls/tenant.careless.crt").unlink()
    said = run(BINARY, "--config", machine / "cluster.toml", "mount", "--foreground", "--region", "eu", tmp_path, code=3)
    assert 'tenant "careless"; run `globalfs join`' in said.stderr


def test_names_do_not_steer_the_terminal(cluster):
    path, before = "/us/a\x1b[31m\nb", cluster.blobs()
    cluster.mounted(path).write_bytes(os.urandom(50_000))
    [blob] = (cluster.root / "buckets/us").rglob((cluster.blobs() - before).pop())
    blob.rename(hidden := cluster.root / "hidden-blob")
    try:
        for words, code in (["fsck", "--online"], 5), (["data", "scrub", "us"], 5), (["explain", path], 0):
            assert "a\\u{1b}[31m\\nb" in cluster.command(*words, code=code).stdout
    finally:
        hidden.rename(blob)
        cluster.mounted(path).unlink()
