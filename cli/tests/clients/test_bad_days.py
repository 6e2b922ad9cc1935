"""Gateways in several regions, with nodes that die and stores that fill up."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import ClientError
from machines import (
    MIB,
    PATIENCE,
    SHORT_TIMEOUT,
    SMALL_BUCKET_BYTES,
    Gateway,
    eventually,
    keys_in,
    read,
    refused,
    running,
)


def wins(call, **arguments):
    try:
        return bool(call(**arguments))
    except ClientError as error:
        if error.response["Error"]["Code"] != "PreconditionFailed":
            raise
        return False


def test_hundreds_of_clients_in_two_regions_have_one_winner(s3, far_gateway, bucket, files):
    def claim(number):
        client = [s3, far_gateway.s3][number % 2]
        return wins(client.put_object, Bucket=bucket, Key="locks/one", Body=str(number), IfNoneMatch="*")

    with ThreadPoolExecutor(300) as pool:
        winners = [str(number) for number, has_won in enumerate(pool.map(claim, range(300))) if has_won]
    assert winners == [(files() / "locks/one").read_text()]


def test_no_increment_is_lost_while_the_primary_is_killed(cluster):
    done, is_killed = [], threading.Event()

    def increment(s3):
        for number in range(15):
            # Some increments must follow the kill, however late it comes.
            assert number < 14 or is_killed.wait(PATIENCE)
            has_won = False
            while not has_won:
                old = s3.get_object(Bucket="shared", Key="counter")
                new = str(int(old["Body"].read()) + 1)
                has_won = wins(s3.put_object, Bucket="shared", Key="counter", Body=new, IfMatch=old["ETag"])
            done.append(new)

    cluster.mounted("/shared").mkdir()
    # Only this group has a quorum without its primary.
    cluster.command("place", "set", "/shared", "--group", "global")
    cluster.mounted("/shared/counter").write_text("0")
    primary = next(group["primary"] for group in cluster.status()["groups"] if group["name"] == "global")
    export = ["--bucket", "shared=/shared"]
    with Gateway(cluster, "eu", *export) as one, Gateway(cluster, "us", *export) as other, ThreadPoolExecutor() as pool:
        running = pool.map(increment, [one.s3, other.s3] * 2)
        eventually("some increments", lambda: len(done) >= 5)
        with cluster.without_node(primary):
            assert len(done) < 60
            is_killed.set()
            list(running)
    assert cluster.mounted("/shared/counter").read_text() == "60"


def test_far_gateway_sees_each_write_at_once(cluster, s3, far_gateway, bucket):
    s3.put_object(Bucket=bucket, Key="d/0")
    assert keys_in(far_gateway.s3, bucket) == ["d/0"]
    cluster.command("wan", "delay", "us", "eu", "200ms")
    try:
        for number in range(1, 6):
            s3.put_object(Bucket=bucket, Key="d/0", Body=str(number))
            assert int(read(far_gateway.s3, bucket, "d/0")) == number
            s3.put_object(Bucket=bucket, Key=f"d/{number}")
            assert len(keys_in(far_gateway.s3, bucket)) == number + 1
    finally:
        cluster.command("wan", "delay", "us", "eu", "4ms")


def test_without_the_source_only_causal_reads_go_on(cluster):
    def is_refused(call):
        with refused(503, "ServiceUnavailable"):
            call(Bucket="source", Key="f")

    cluster.mounted("/ap/source").mkdir()
    (cluster.mount / "ap/source/f").write_text("kept")
    export = ["--bucket", "source=/ap/source"]
    with (
        Gateway(cluster, "us", *export, deadline=SHORT_TIMEOUT) as strong,
        Gateway(cluster, "us", *export, "--consistency", "causal", deadline=SHORT_TIMEOUT) as causal,
        cluster.without_node("ap-1"),
        ThreadPoolExecutor() as pool,
    ):
        list(pool.map(is_refused, [strong.s3.get_object, causal.s3.put_object]))
        assert read(causal.s3, "source", "f") == b"kept"


@pytest.mark.parametrize("size", [MIB // 2, 3 * MIB])
def test_full_quota_keeps_the_old_object(cluster, s3, size):
    bucket = f"quota-{size}"
    cluster.command("subvolume", "create", f"/eu/s3/{bucket}", "--bytes", "100KiB")
    s3.put_object(Bucket=bucket, Key="f", Body=b"old")
    for key in "f", "new/f":
        with refused(403, "QuotaExceeded"):
            s3.put_object(Bucket=bucket, Key=key, Body=bytes(size))
    assert read(s3, bucket, "f") == b"old"
    assert os.listdir(cluster.mounted(f"/eu/s3/{bucket}")) == ["f"]


def test_full_store_keeps_the_old_object_and_gets_its_room_back(tmp_path):
    def free_bytes():
        return os.statvfs(tmp_path / "buckets/ap").f_bavail * 4096

    with running(tmp_path) as cluster:
        # Both would hold room in the bucket.
        cluster.switch_history_off()
        cluster.mounted("/eu").chmod(0o777)
        with Gateway(cluster, "ap", "--bucket", "small=/eu") as gateway:
            gateway.s3.put_object(Bucket="small", Key="f", Body=b"old")
            with refused(507, "InsufficientStorage"):
                gateway.s3.put_object(Bucket="small", Key="f", Body=bytes(SMALL_BUCKET_BYTES + 4 * MIB))
            assert cluster.mounted("/eu/f").read_bytes() == b"old"
            eventually("room", lambda: free_bytes() > SMALL_BUCKET_BYTES - MIB)
            gateway.s3.put_object(Bucket="small", Key="f", Body=bytes(2 * MIB))


@pytest.mark.parametrize("size", [MIB // 2, 5 * MIB])
def test_reply_waits_for_the_copies_of_a_policy(cluster, s3, bucket, files, size):
    cluster.command("data", "set", files(), "--regions", "eu,us", "--sync", "1")
    before = cluster.blobs()
    s3.put_object(Bucket=bucket, Key="d/f", Body=bytes(size))
    copied = [path for path in (cluster.root / "buckets/us").rglob("????-*-*") if path.name not in before]
    assert sum(path.stat().st_size for path in copied) >= size


def test_parts_stay_within_a_tree_of_only_while_the_bucket_gets_a_policy(cluster, s3, bucket, files):
    (files() / "private").mkdir()
    cluster.command("data", "set", files() / "private", "--only", "eu")
    upload = s3.create_multipart_upload(Bucket=bucket, Key="private/f")["UploadId"]
    cluster.command("data", "set", files(), "--regions", "eu,us")

    before = cluster.blobs()
    s3.upload_part(Bucket=bucket, Key="private/f", UploadId=upload, PartNumber=1, Body=os.urandom(5 * MIB))
    cluster.command("data", "status", "--wait")
    assert not [path for path in (cluster.root / "buckets/us").rglob("????-*-*") if path.name not in before]
    s3.abort_multipart_upload(Bucket=bucket, Key="private/f", UploadId=upload)
