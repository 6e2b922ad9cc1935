"""Encrypted subvolumes and clusters, with their bad days."""

import errno
import json
import os
import random
import shutil
import subprocess

import pytest
from machines import (
    BINARY,
    MIB,
    Gateway,
    eventually,
    fails,
    files_with,
    fsx,
    read,
    run,
    running,
)

MARKER = b"the patient's name"
CONTENT = b"".join(b"%s %d" % (MARKER, line) for line in range(400_000))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(tmp_path_factory.mktemp("encryption")) as cluster:
        refusal = cluster.command("subvolume", "create", "/eu/first", "--encrypt", code=2).stderr
        assert "content.keys" in refusal and "--key-saved" in refusal
        assert not cluster.mounted("/eu/first").exists()
        cluster.subvolume("--encrypt", "--key-saved")
        yield cluster


@pytest.fixture
def path(cluster):
    return cluster.subvolume("--encrypt")


def key_files(cluster):
    return [machine / "tls/content.keys" for machine, _ in cluster.nodes.values()]


def write_blob(cluster, file):
    """Returns the object."""
    before = cluster.blobs()
    file.write_bytes(CONTENT[:100_000])
    new = [next((cluster.root / "buckets").rglob(name)) for name in cluster.blobs() - before]
    # A node may be compacting the files of fsx.
    (blob,) = [one for one in new if 100_000 <= one.stat().st_size < 101_000]
    return blob


def test_buckets_backup_and_caches_have_only_ciphertext(cluster, path):
    cache, process = cluster.add_cache("eu-c1")
    cluster.command("data", "set", path, "--regions", "us,eu")
    (cluster.mounted(path) / "large").write_bytes(CONTENT)
    (cluster.mounted(path) / "inline").write_bytes(MARKER)
    cluster.command("data", "status", "--wait")
    cluster.await_backup()
    cluster.command("data", "scrub", "--content")
    with cluster.mounting(f"subvolume={path}") as mount, (mount / "large").open("rb") as file:
        for at in [16383, 4 * MIB - 1, len(CONTENT) - 5, *random.Random(1).sample(range(len(CONTENT)), 20)]:
            assert os.pread(file.fileno(), 20_000, at) == CONTENT[at : at + 20_000]
        assert file.read() == CONTENT
    cluster.command("cache", "remove", "eu-c1")
    process.terminate()
    process.wait()
    for place in [cluster.root / "buckets/us", cluster.root / "buckets/eu", cache, mount.parent]:
        assert int(run("du", "-sb", place).stdout.split()[0]) > MIB
        assert files_with(MARKER, place) == []


def test_snapshots_clones_and_copies_across_the_border(cluster, path):
    text, file = os.urandom(300_000), cluster.mounted(path) / "file"
    file.write_bytes(text)
    cluster.command("snapshot", "create", "/", "before")
    cluster.command("clone", path, f"{path}-clone", "--subvolume")
    file.write_bytes(b"new")
    assert cluster.mounted(f"{path}/.snapshots/before/file").read_bytes() == text
    with cluster.mounted(f"{path}-clone/file").open("ab+") as clone:
        clone.write(text)
    assert files_with(text[:99], cluster.root / "buckets") == []
    assert "encrypt" in cluster.command("clone", path, f"{cluster.subvolume()}/plain", code=9).stderr
    run("cp", cluster.mounted(f"{path}-clone/file"), cluster.mounted("/eu/copy"))
    run("cp", cluster.mounted("/eu/copy"), file)
    assert len(files_with(text[:99], cluster.root / "buckets")) == 1
    with cluster.mounting("subdir=/") as mount:
        assert (mount / "eu/copy").read_bytes() == (mount / path[1:] / "file").read_bytes() == text * 2


@pytest.mark.parametrize("durability", ["call", "fsync"])
def test_fsx_beside_a_compactor(cluster, path, durability):
    compact, blobs = [BINARY, "--config", cluster.operator / "cluster.toml", "compact", path, "--json"], 0
    with cluster.mounting(f"subvolume={path},durability={durability}") as mount, fsx(mount / "fsx") as process:
        while process.poll() is None:
            blobs += json.loads(subprocess.run(compact, capture_output=True, check=False).stdout)["blobs"]
        content = (mount / "fsx").read_bytes()
    assert (process.returncode, blobs > 0) == (0, True)
    assert cluster.mounted(f"{path}/fsx").read_bytes() == content


def test_gateway_encrypts_objects_and_their_parts(cluster, path, tmp_path):
    (tmp_path / "file").write_bytes(CONTENT)
    with Gateway(cluster, "eu", "--bucket", f"team={path}", "--bucket", "above=/eu") as gateway:
        inside = path.removeprefix("/eu/")
        gateway.s3.upload_file(tmp_path / "file", "above", f"{inside}/from-above")
        gateway.s3.copy({"Bucket": "team", "Key": "from-above"}, "above", f"{inside}/copied")
        assert read(gateway.s3, "team", "copied") == CONTENT
        gateway.s3.put_object(Bucket="team", Key="small", Body=CONTENT[:9000])
        gateway.s3.upload_file(tmp_path / "file", "team", "parts")
        assert (read(gateway.s3, "team", "small"), read(gateway.s3, "team", "parts")) == (CONTENT[:9000], CONTENT)
    assert files_with(MARKER, cluster.root / "buckets") == []


def test_altered_blob_with_the_same_checksum_is_not_read(cluster, path):
    blob = write_blob(cluster, cluster.mounted(path) / "file")
    stored = bytearray(original := blob.read_bytes())
    # Adding CRC-32C's polynomial leaves the checksum as it is.
    for at, byte in enumerate(bytes.fromhex("f176ec0501"), 500):
        stored[at] ^= byte
    blob.write_bytes(stored)
    with cluster.mounting(f"subvolume={path}") as mount:
        with fails(errno.EIO):
            (mount / "file").read_bytes()
        assert "altered" in (mount.parent / "log").read_text()
    blob.write_bytes(original)
    with cluster.mounting(f"subvolume={path}") as mount:
        assert (mount / "file").read_bytes() == CONTENT[:100_000]


def test_rotation_rewrites_nothing_and_bad_key_files_destroy_nothing(cluster, path):
    def write(name):
        with cluster.mounting(f"subvolume={path}") as mount:
            blob = write_blob(cluster, mount / name)
        return blob, blob.read_bytes()

    file, blobs = cluster.operator / "tls/content.keys", [write("first")]
    cluster.command("subvolume", "rekey", path)
    blobs.append(write("second"))
    old = file.read_text()
    os.chown(file, 7, 8)
    cluster.command("key", "add")
    assert (file.stat().st_uid, file.stat().st_gid, file.stat().st_mode & 0o777) == (7, 8, 0o600)
    assert "eu-1" in cluster.command("key", "activate", "--key-saved", code=3).stderr
    for copy in key_files(cluster):
        shutil.copy(file, copy)
    cluster.command("key", "activate", code=2)
    cluster.command("key", "activate", "--key-saved")
    blobs.append(write("third"))
    assert len({stored[:16] for _, stored in blobs}) == 3

    with cluster.mounting(f"subvolume={path}") as mount:
        for text in [old, f"1 {'ab' * 32}\n2 {'cd' * 32}\n", "damaged", None]:
            for copy in key_files(cluster):
                copy.write_text(text) if text else copy.unlink()
            with fails(errno.ENOKEY):
                (mount / "third").read_bytes()
            with fails(errno.ENOKEY):
                (mount / "fourth").write_bytes(CONTENT[:100_000])
        assert "content.keys" in (mount.parent / "log").read_text()
        eventually("an alarm", lambda: "content.keys" in json.dumps(cluster.status()))
        for copy in key_files(cluster):
            shutil.copy(file, copy)
            assert {(mount / name).read_bytes() for name in ["first", "second", "third"]} == {CONTENT[:100_000]}
    assert all(blob.read_bytes() == stored for blob, stored in blobs)


def test_encrypted_cluster_comes_back_from_its_backup(tmp_path):
    with running(tmp_path, "--encrypt") as cluster:
        files = ["top", "eu/file", f"{cluster.subvolume()[1:]}/file"]
        cluster.command("subvolume", "rekey", "/")
        for file in files:
            cluster.mounted(file).write_bytes(CONTENT[:MIB])
        cluster.await_backup()
        assert files_with(MARKER, tmp_path / "buckets") == []
        for process in reversed(cluster.processes):
            process.terminate()
            process.wait()
        cluster.command("backup", "restore", "--yes")
        for name in cluster.nodes:
            cluster.spawn(cluster.operator, "node", "--name", name, "--found")
        with cluster.mounting("subdir=/") as mount:
            assert {(mount / file).read_bytes() for file in files} == {CONTENT[:MIB]}
            assert MARKER not in write_blob(cluster, mount / "new").read_bytes()
