"""Restores from a recovery file that is older than the cluster's keys and bucket."""

import pytest

from .common import read_anew, refusal, writer

pytestmark = pytest.mark.long


@pytest.mark.parametrize("is_old_bucket_gone", [False, True])
def test_file_from_before_a_change_of_bucket_restores_everything(cluster, store, tmp_path, is_old_bucket_gone):
    server = cluster.set_up("us", *store.bucket("old"))
    text = (server.folder / "recovery").read_text()
    assert max(map(len, text.splitlines())) <= 100
    saved = tmp_path / "saved"
    saved.write_text(f"Our cluster:\n{text}saved on 1 January\n")
    cluster.saved_keys.append(saved.read_bytes())

    mount = cluster.new_mount("app", "us", "cache_size=0")
    new = store.bucket("new")
    with writer(mount, "/work") as written:
        cluster.operator.run("region set", "us", *new)
    cluster.await_backup()
    mount.kill()
    cluster.nodes.pop("us-1").kill()
    if is_old_bucket_gone:
        store.valid.remove("old")

    said = refusal(cluster, 3 if is_old_bucket_gone else 5, "setup", *cluster.place(), "--restore", saved)
    assert "--keys-of us=FILE" in said
    assert "--accept-loss" not in said

    cluster.restore(*(["--region", "us", *new] if is_old_bucket_gone else ["--keys-of", f"us={new[-1]}"]))
    read_anew(cluster, "us", written)


def test_directory_of_an_earlier_restore_is_refused(cluster, store):
    server = cluster.set_up("us", *store.bucket("us"))
    cluster.saved_keys.append((server.folder / "recovery").read_bytes())
    cluster.await_backup()
    cluster.nodes.pop("us-1").kill()
    spare = cluster.restore()
    spare.kill()

    done = spare.run("setup", *cluster.place(), "--restore", "saved", codes=(9,))
    assert "earlier restore" in done.stderr
