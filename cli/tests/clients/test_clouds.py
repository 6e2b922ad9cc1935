"""One cluster with its regions on S3, Azure and Google. The tests continue each other."""

import gzip
import json
import os
import re
import shutil
import socket
import subprocess
import threading
import time
from collections import Counter
from contextlib import contextmanager

import pytest
from clouds import BUCKET, error, three_clouds
from machines import BINARY, MIB, NODE, REGIONS, Cluster, eventually, free_port, run

pytestmark = pytest.mark.long

SCHEMES = dict(zip(REGIONS, ["s3", "az", "gs"]))
# With these, an idle cluster's backup rests for 15 s.
TIMEOUTS = {"collect": "2s", "lag": "10s"}
FILES = {f"/{region}/file-{number}": os.urandom(100_000) for region in REGIONS for number in range(3)}


def other_ports(text):
    return re.sub(r'address = ".*"', lambda _: f'address = "127.0.0.1:{free_port(socket.SOCK_DGRAM)}"', text)


class CloudCluster(Cluster):
    def found(self, clouds, timeouts):
        run(BINARY, "init", self.operator, "--regions", ",".join(REGIONS), "--bucket", "s3://unused/{region}")
        config = self.operator / "cluster.toml"
        buckets = (clouds.bucket(SCHEMES[region], region) for region in REGIONS)
        text = re.sub(r"(?m)^bucket = .*", lambda _: f"bucket = {next(buckets)}", other_ports(config.read_text()))
        for name, span in timeouts.items():
            text = re.sub(rf"(?m)^{name} = .*", f'{name} = "{span}"', text)
        config.write_text(text)
        self.start_nodes()

    def start_nodes(self):
        for region in REGIONS:
            machine = self.machine(f"node.{region}-1")
            shutil.copy(self.operator / "tls/content.keys", machine / "tls")
            self.nodes[f"{region}-1"] = machine, self.spawn(machine, *NODE, f"{region}-1", "--found")
        self.insist("place", "apply")

    def stop(self):
        for process in reversed(self.processes):
            process.kill()
            process.wait()

    def check_files(self):
        for region in REGIONS:
            with self.mounting("cache_size=0", region=region) as mount:
                assert [path for path, content in FILES.items() if (mount / path[1:]).read_bytes() != content] == []


@pytest.fixture(scope="module")
def clouds(tmp_path_factory):
    with three_clouds(tmp_path_factory.mktemp("clouds")) as clouds:
        yield clouds


@pytest.fixture(scope="module")
def cluster(clouds, tmp_path_factory):
    cluster = CloudCluster(tmp_path_factory.mktemp("cloud-cluster"))
    try:
        cluster.found(clouds, TIMEOUTS)
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture(autouse=True)
def heal(clouds):
    yield
    for front in clouds.fronts.values():
        front.fault = front.damages = lambda _: None


def blobs(clouds, region):
    return {key.removeprefix(region) for key in clouds.keys(SCHEMES[region], f"{region}/blobs/")}


def segments(clouds):
    """Their number for each writer, which has a directory of its own."""
    return Counter(os.path.dirname(put.key) for front in clouds.fronts.values() for put in front.puts(".log"))


def await_rest(clouds):
    """A writer sends a segment every 4 s, or every 15 s while it rests. The writers need not do so in step."""

    def is_resting():
        before = segments(clouds)
        time.sleep(12)
        return all(count == 1 for count in (segments(clouds) - before).values())

    eventually("the backup to rest", is_resting)


@contextmanager
def unanswered_heads(front):
    """Tells a writer's HEAD of a blob from those of the nodes' samples: only the writer then reads the blob back."""
    ended = threading.Event()

    def hold(request):
        if request.method == "HEAD" and "/blobs/" in request.key:
            ended.wait()

    front.fault = hold
    try:
        yield
    finally:
        ended.set()


def test_each_store_refuses_a_damaged_upload_and_gets_it_again(cluster, clouds):
    for region, scheme in SCHEMES.items():
        front = clouds.fronts[scheme]
        front.damages = lambda request, front=front: "/blobs/" in request.key and request.key not in front.refused
        with unanswered_heads(front), cluster.mounting("cache_size=0", region=region) as mount:
            for path in (path for path in FILES if path.startswith(f"/{region}/")):
                (mount / path[1:]).write_bytes(FILES[path])
        assert {region + blob for blob in blobs(clouds, region)} == {key for key in front.refused if "/blobs/" in key}
        assert not [one for one in front.requests if one.method == "GET" and "/blobs/" in one.key]
    assert {put.headers["x-amz-content-sha256"] for put in clouds.fronts["s3"].puts("/blobs/")} == {"UNSIGNED-PAYLOAD"}
    cluster.check_files()


def test_s3_server_that_ignores_the_crc_gets_sha256(cluster, clouds, monkeypatch):
    front = clouds.fronts["s3"]
    monkeypatch.setattr(front, "checksums", {name: of for name, of in front.checksums.items() if "crc" not in name})
    monkeypatch.setattr(
        front,
        "fault",
        lambda one: (
            (200, {"etag": "1"}, b"")
            if set(one.body) == {ord("?")} and "x-amz-checksum-crc32c" in one.headers
            else None
        ),
    )
    with cluster.mounting("cache_size=0", region="us") as mount:
        FILES["/us/hashed"] = os.urandom(100_000)
        (mount / "us/hashed").write_bytes(FILES["/us/hashed"])
    assert len(front.puts("/blobs/")[-1].headers["x-amz-content-sha256"]) == 64


def test_azure_server_without_the_crc_verifies_an_md5(cluster, clouds):
    """As Azurite does without --loose."""
    front, damaged = clouds.fronts["az"], []
    front.fault = lambda one: (
        "x-ms-content-crc64" in one.headers and (500, {"x-ms-error-code": "FeatureNotSupported"}, b"")
    )
    front.damages = lambda one: "/blobs/" in one.key and not damaged and not damaged.append(one.key)
    with cluster.mounting("cache_size=0", region="eu") as mount:
        FILES["/eu/hashed"] = os.urandom(100_000)
        (mount / "eu/hashed").write_bytes(FILES["/eu/hashed"])
    assert clouds.azure.download_blob(damaged[0]).readall() == FILES["/eu/hashed"]


def test_copies_reach_every_cloud_and_a_scrub_repairs_them(cluster, clouds):
    for region in REGIONS:
        cluster.command("data", "set", f"/{region}", "--regions", ",".join(REGIONS))
    cluster.command("data", "status", "--wait")
    every = sorted(blobs(clouds, "us"))
    assert len(every) == len(FILES) and blobs(clouds, "eu") == blobs(clouds, "ap") == set(every)
    for number, (region, scheme) in enumerate(SCHEMES.items()):
        clouds.delete(scheme, region + every[number])
        clouds.put(scheme, region + every[3 + number], bytes(100_000))
    clouds.fronts["az"].fault = lambda one: one.key.endswith(every[-1]) and error(409, "BlobArchived")
    found = json.loads(cluster.command("data", "scrub", "--content", "--json", code=5).stdout)["buckets"]
    found = [one["found"] for one in found]
    assert [(one["lost"], one["damaged"], one["archived"]) for one in found] == [(1, 1, 0), (1, 1, 1), (1, 1, 0)]
    clouds.fronts["az"].fault = lambda _: None
    cluster.command("data", "status", "--wait")
    cluster.command("data", "scrub", "--content")
    cluster.command("fsck", "--online")


def test_removed_files_leave_every_cloud(cluster, clouds):
    cluster.switch_history_off()
    before = blobs(clouds, "us")
    with cluster.mounting("cache_size=0", region="eu") as mount:
        for number in range(40):
            (mount / f"eu/removed-{number}").write_bytes(os.urandom(10_000))
        cluster.command("data", "status", "--wait")
        assert len(blobs(clouds, "ap") - before) == 40
        for number in range(40):
            (mount / f"eu/removed-{number}").unlink()
    eventually("the collector", lambda: all(blobs(clouds, region) == before for region in REGIONS))


def test_idle_backup_rests_stays_young_and_keeps_a_restore_away(cluster, clouds):
    # The test before has switched it off.
    cluster.command("backup", "on", "--key-saved")
    await_rest(clouds)
    assert cluster.json("backup", "status")["problems"] == []
    assert cluster.json("backup", "verify")["losses"] == []
    # A restore also dials the nodes that the backup names. Only the buckets, which take TCP, may answer this one.
    group = "4242"
    rule = f"type filter hook output priority 0; meta skgid {group} meta l4proto udp drop;"
    run("nft", f"table inet restore {{ chain out {{ {rule} }}; }}")
    cut_off = ["setpriv", "--regid", group, "--clear-groups", BINARY, "--config", cluster.operator / "cluster.toml"]
    done = run(*cut_off, "backup", "restore", "--yes", code=9)
    assert "keep arriving" in done.stderr


def test_change_that_one_bucket_misses_during_a_rest_is_named_as_a_loss(cluster, clouds):
    with cluster.mounting("cache_size=0", region="eu") as mount:
        await_rest(clouds)
        global_puts = lambda: len(clouds.fronts["s3"].puts("/meta/0/"))
        for front in clouds.fronts.values():
            front.fault = lambda one: one.method == "PUT" and "/meta/2/" in one.key and error(503, "SlowDown")
        FILES["/eu/missed"], before = b"missed", global_puts()
        (mount / "eu/missed").write_bytes(b"missed")
        eventually("the others' segments", lambda: global_puts() >= before + 5)
        losses = json.loads(cluster.command("backup", "verify", "--json", code=5).stdout)["losses"]
        assert [loss for loss in losses if "the backup of group eu ends at" in loss], losses


def test_age_grows_when_a_resting_group_loses_its_buckets(cluster, clouds):
    await_rest(clouds)
    for front in clouds.fronts.values():
        front.fault = lambda one: one.method == "PUT" and "/meta/2/" in one.key and error(503, "SlowDown")
    status = [BINARY, "--config", cluster.operator / "cluster.toml", "backup", "status", "--json"]
    age = lambda: json.loads(subprocess.run(status, capture_output=True, check=False).stdout)["age_seconds"]
    # A minute of looks, which a stall does not use up.
    assert any(time.sleep(1) or age() > 12 for _ in range(60)), "the age does not grow"


def test_restore_of_a_resting_cluster_has_its_last_change(cluster, clouds):
    await_rest(clouds)
    cluster.stop()
    cluster.command("backup", "restore", "--yes")
    cluster.start_nodes()
    cluster.check_files()
    cluster.command("fsck", "--online")


def test_probe_leaves_one_object_in_a_bucket_with_a_retention_policy(cluster, clouds):
    front, before = clouds.fronts["gs"], clouds.keys("gs", "ap/probe/")
    front.fault = lambda one: one.method == "DELETE" and error(403, "RetentionPolicyNotMet")
    with cluster.without_node("ap-1"):
        front.requests.clear()
    deletions = lambda: Counter(one.key for one in front.requests if one.method == "DELETE" and "/probe/" in one.key)
    eventually("two probes", lambda: sum(deletions().values()) >= 2)
    assert len(clouds.keys("gs", "ap/probe/") - before) == 1
    assert "retention policy" in str(cluster.status())


@pytest.mark.parametrize("scheme", SCHEMES.values())
def test_copy_sends_verified_parts_and_brings_them_back(clouds, tmp_path, scheme):
    front, content = clouds.fronts[scheme], os.urandom(9 * MIB)
    (tmp_path / "in").mkdir()
    (tmp_path / "in/large.bin").write_bytes(content)
    access = ["--endpoint", clouds.endpoint(scheme), "--credentials-file", clouds.credentials[scheme]]
    front.damages = lambda one: "blocklist" not in one.path
    run(BINARY, "copy", tmp_path / "in", f"{scheme}://{BUCKET}/copy", *access, code=6)
    front.damages = lambda _: None
    run(BINARY, "copy", tmp_path / "in", f"{scheme}://{BUCKET}/copy", *access)
    run(BINARY, "copy", f"{scheme}://{BUCKET}/copy", tmp_path / "out", *access)
    assert (tmp_path / "out/large.bin").read_bytes() == content


def test_copy_takes_googles_gzip_as_it_is_and_knows_the_markers_of_folders(clouds, tmp_path):
    packed = gzip.compress(b"p {}")
    clouds.google.put("odd/look.css", packed, {"content-encoding": "gzip"})
    clouds.google.put("odd/folder/", b"")
    for name in "folder", "full":
        clouds.azure.upload_blob(f"odd/{name}", b"", metadata={"hdi_isfolder": "true"})
    clouds.put("az", "odd/full/file", b"")
    for scheme, file, content in ("gs", "look.css", packed), ("az", "full/file", b""):
        access = ["--endpoint", clouds.endpoint(scheme), "--credentials-file", clouds.credentials[scheme]]
        run(BINARY, "copy", f"{scheme}://{BUCKET}/odd", tmp_path / scheme, *access)
        assert (tmp_path / scheme / file).read_bytes() == content
        (tmp_path / scheme / "folder").rmdir()
        run(BINARY, "copy", "--delete", tmp_path / scheme, f"{scheme}://{BUCKET}/odd", *access)
        assert not clouds.keys(scheme, "odd/folder")
