"""What S3 clients and mounts see of each other."""

import base64
import hashlib
import os
import random
import zlib
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import ResponseStreamingError
from machines import MIB, Gateway, eventually, keys_in, read, refused


@pytest.mark.parametrize("size", [0, 4096, 4097, MIB + 1, 9 * MIB])
def test_object_is_a_file_with_its_description(s3, far_gateway, bucket, files, size):
    content, key = random.randbytes(size), "a b/ü<&>+%.txt"
    description = {"ContentType": "text/x-odd", "CacheControl": "no-store", "Metadata": {"colour": "red"}}
    s3.put_object(Bucket=bucket, Key=key, Body=content, Tagging="a=b", **description)
    got = far_gateway.s3.get_object(Bucket=bucket, Key=key)
    assert got["Body"].read() == content
    assert got["ETag"] == f'"{hashlib.md5(content).hexdigest()}"'
    assert {name: got[name] for name in description} == description
    assert s3.get_object_tagging(Bucket=bucket, Key=key)["TagSet"] == [{"Key": "a", "Value": "b"}]
    file = files() / key
    assert (file.read_bytes(), file.stat().st_mode, file.stat().st_uid, file.stat().st_gid) == (content, 0o100644, 7, 8)
    if size:
        assert read(s3, bucket, key, Range=f"bytes=7-{size - 3}") == content[7:-2]
        assert read(s3, bucket, key, Range="bytes=-5") == content[-5:]
    with refused(416, "InvalidRange"):
        read(s3, bucket, key, Range=f"bytes={size}-")
    with refused(304, "304"):
        read(s3, bucket, key, IfNoneMatch=got["ETag"])


def test_write_on_a_mount_changes_the_etag_and_fails_a_condition(s3, bucket, files):
    old = s3.put_object(Bucket=bucket, Key="f", Body=b"old", Metadata={"md5": "x"})["ETag"]
    with (files() / "f").open("r+b") as file:
        file.write(b"new")
    head = s3.head_object(Bucket=bucket, Key="f")
    assert head["ETag"].endswith('-1"') and head["Metadata"] == {}
    for call in s3.put_object, s3.get_object, s3.delete_object:
        with refused(412, "PreconditionFailed"):
            call(Bucket=bucket, Key="f", IfMatch=old)
    with refused(404, "NoSuchKey"):
        s3.put_object(Bucket=bucket, Key="missing/f", IfMatch=old)
    s3.put_object(Bucket=bucket, Key="f", Body=b"newer", IfMatch=head["ETag"])
    assert [(file.name, file.read_bytes()) for file in files().iterdir()] == [("f", b"newer")]


def test_download_survives_a_replacement_but_never_mixes_versions(s3, bucket, files):
    content = random.randbytes(40 * MIB)
    s3.put_object(Bucket=bucket, Key="f", Body=content)
    s3.copy_object(Bucket=bucket, Key="g", CopySource=f"{bucket}/f")
    replaced, changed = (s3.get_object(Bucket=bucket, Key=key)["Body"] for key in "fg")
    s3.put_object(Bucket=bucket, Key="f", Body=b"short")
    with (files() / "g").open("r+b") as file:
        file.seek(39 * MIB)
        file.write(b"x")
    s3.head_object(Bucket=bucket, Key="g")
    assert replaced.read() == content
    with pytest.raises(ResponseStreamingError):
        changed.read()


def test_directories_come_and_go_with_their_keys_unless_somebody_made_them(s3, bucket, files):
    (files() / "by-mount").mkdir()
    written = ["a/b/c", "marked/x", "by-mount/x"]
    for key in [*written, "marked/"]:
        s3.put_object(Bucket=bucket, Key=key)
    assert keys_in(s3, bucket) == ["a/b/c", "by-mount/", "by-mount/x", "marked/", "marked/x"]
    for key in "a/b", "a/b/c/d", "a/b/c/":
        with refused(409, "PathConflict"):
            s3.put_object(Bucket=bucket, Key=key)
    s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": key} for key in written]})
    assert keys_in(s3, bucket) == ["by-mount/", "marked/"]
    assert sorted(os.listdir(files())) == ["by-mount", "marked"]
    with refused(409, "BucketNotEmpty"):
        s3.delete_bucket(Bucket=bucket)
    for key in keys_in(s3, bucket):
        s3.delete_object(Bucket=bucket, Key=key)
    s3.create_multipart_upload(Bucket=bucket, Key="unfinished")
    s3.delete_bucket(Bucket=bucket)
    assert not files().exists()


def test_puts_and_deletes_race_for_their_directories(s3, far_gateway, bucket, files):
    def churn(number):
        client, key, content = [s3, far_gateway.s3][number % 2], f"a/b/{number}", bytes([10, 2 * MIB][number // 2])
        for _ in range(15):
            client.put_object(Bucket=bucket, Key=key, Body=content)
            assert read(client, bucket, key) == content
            client.delete_object(Bucket=bucket, Key=key)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(churn, range(3)))
    assert os.listdir(files()) == []


@pytest.mark.parametrize("seed", [1, 2])
def test_listings_equal_a_sorted_model(s3, bucket, files, seed):
    dice, keys, root = random.Random(seed), set(), files()
    for _ in range(150):
        key = "/".join("a" + "".join(dice.choices("a-.0", k=dice.randrange(3))) for _ in range(dice.randint(1, 3)))
        if not any(key.startswith(f"{other}/") or other.startswith(f"{key}/") for other in keys):
            keys.add(key)
            (root / key).parent.mkdir(parents=True, exist_ok=True)
            (root / key).touch()
    keys |= {key[: at + 1] for key in keys for at, letter in enumerate(key) if letter == "/"}
    for _ in range(120):
        prefix = dice.choice(sorted(keys))[: dice.randrange(5)]
        after = dice.choice(sorted(keys))[: dice.randrange(9)] + dice.choice(["", "", "-", "/", "0"])
        delimiter = dice.choice(["", "", "/", "/", "-", "0/"])
        rests = [key.removeprefix(prefix) for key in keys if key.startswith(prefix)]
        listed = {prefix + ("".join(rest.partition(delimiter)[:2]) if delimiter else rest) for rest in rests}
        operation, start = dice.choice([("list_objects", "Marker"), ("list_objects_v2", "StartAfter")])
        query = {"Prefix": prefix, "Delimiter": delimiter, start: after, "MaxKeys": dice.choice([1, 3, 7, 20, 1000])}
        assert keys_in(s3, bucket, operation, **query) == sorted(key for key in listed if key > after), query


def upload_parts(clients, bucket, key, contents, **options):
    """Returns the arguments that name the upload, and those that complete it."""
    upload = {"Bucket": bucket, "Key": key}
    upload["UploadId"] = clients[0].create_multipart_upload(**upload, **options)["UploadId"]
    parts = [
        {"PartNumber": number, "ETag": client.upload_part(**upload, PartNumber=number, Body=content)["ETag"]}
        for number, (client, content) in enumerate(zip(clients, contents, strict=True), 1)
    ]
    return upload, {**upload, "MultipartUpload": {"Parts": parts}}


def test_parts_outlive_their_gateway_and_no_blob_is_copied(cluster, s3, bucket, files):
    contents = [random.randbytes(size) for size in (5 * MIB, 6 * MIB, 2 * MIB)]
    whole = b"".join(contents)
    (files() / "far").mkdir()
    cluster.command("place", "set", files() / "far", "--group", "us")
    with Gateway(cluster, "us", "--buckets-in", "/eu/s3") as doomed:
        checksum = {"ChecksumAlgorithm": "CRC32", "ChecksumType": "FULL_OBJECT"}
        upload, completion = upload_parts([doomed.s3, s3, doomed.s3], bucket, "far/new/f", contents, **checksum)
        doomed.process.kill()
    assert [one["Key"] for one in s3.list_multipart_uploads(Bucket=bucket)["Uploads"]] == ["far/new/f"]
    assert [part["Size"] for part in s3.list_parts(**upload)["Parts"]] == list(map(len, contents))
    assert keys_in(s3, bucket) == ["far/"]
    blobs = cluster.blobs()
    with refused(400, "BadDigest"):
        s3.complete_multipart_upload(**completion, ChecksumCRC32="AAAAAA==")
    etag = hashlib.md5(b"".join(hashlib.md5(content).digest() for content in contents)).hexdigest()
    crc = base64.b64encode(zlib.crc32(whole).to_bytes(4)).decode()
    for _ in range(2):
        assert s3.complete_multipart_upload(**completion, IfNoneMatch="*", ChecksumCRC32=crc)["ETag"] == f'"{etag}-3"'
    s3.copy_object(Bucket=bucket, Key="far/copy", CopySource=f"{bucket}/far/new/f")
    assert blobs and cluster.blobs() == blobs
    s3.copy_object(Bucket=bucket, Key="near", CopySource=f"{bucket}/far/new/f")
    assert read(s3, bucket, "far/new/f", PartNumber=2) == contents[1]
    assert sorted(os.listdir(files())) == ["far", "near"]
    assert (files() / "far/copy").read_bytes() == (files() / "near").read_bytes() == whole


def test_bad_completions_keep_the_upload_until_it_is_aborted_or_idle(cluster, s3, bucket, files):
    upload, completion = upload_parts([s3, s3], bucket, "f", [b"small", b"last"])
    first, second = completion["MultipartUpload"]["Parts"]
    lists = {
        "EntityTooSmall": [first, second],
        "InvalidPartOrder": [second, first],
        "InvalidPart": [first | {"ETag": "0"}],
    }
    for code, parts in lists.items():
        with refused(400, code):
            s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
    with refused(400, "InvalidArgument"):
        s3.upload_part(**upload, PartNumber=10_001, Body=b"")
    idle = files() / ".globalfs-uploads" / upload_parts([s3], bucket, "idle", [b"x"])[0]["UploadId"]
    files()
    os.utime(idle, (0, 0))
    with Gateway(cluster, "eu", "--bucket", f"only=/eu/s3/{bucket}"):
        eventually("the idle upload to go", lambda: not idle.exists())
    s3.abort_multipart_upload(**upload)
    with refused(404, "NoSuchUpload"):
        s3.complete_multipart_upload(**completion)
    assert os.listdir(files()) == []


def test_fragmented_file_is_read_and_copied_and_compaction_keeps_its_etag(cluster, s3, bucket, files):
    path = files() / "f"
    with path.open("wb", buffering=0) as file:
        for number in range(1500):
            os.pwrite(file.fileno(), random.randbytes(700), number * 1000)
        os.fsync(file.fileno())
        os.pwrite(file.fileno(), b"a tail", 1_499_700)
    content, etag = path.read_bytes(), s3.head_object(Bucket=bucket, Key="f")["ETag"]
    s3.copy_object(Bucket=bucket, Key="g", CopySource=f"{bucket}/f")
    cluster.command("compact", path)
    assert read(s3, bucket, "f", IfMatch=etag) == read(s3, bucket, "g") == content


def test_snapshot_is_a_read_only_bucket_and_a_clone_keeps_descriptions(cluster, s3, bucket, files):
    etag = s3.put_object(Bucket=bucket, Key="d/f", Body=b"then", ContentType="a/b")["ETag"]
    cluster.command("snapshot", "create", files(), bucket)
    cluster.command("clone", files() / "d", files() / "clone")
    assert s3.head_object(Bucket=bucket, Key="clone/f")["ContentType"] == "a/b"
    s3.delete_object(Bucket=bucket, Key="d/f")
    with Gateway(cluster, "us", "--bucket", f"past=/eu/s3/{bucket}/.snapshots/{bucket}") as past:
        assert keys_in(past.s3, "past") == ["d/f"]
        assert read(past.s3, "past", "d/f", IfMatch=etag) == b"then"
        for call in past.s3.put_object, past.s3.delete_object, past.s3.create_multipart_upload:
            with refused(403, "AccessDenied"):
                call(Bucket="past", Key="d/f")
