"""Multipart uploads beside subvolumes and their quotas, and copies that change only metadata."""

import io
import os
import random
import struct

import pytest
from machines import MIB, Gateway, eventually, read, refused


def begin(s3, bucket, key, *contents):
    upload = {"Bucket": bucket, "Key": key}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    for number, content in enumerate(contents, 1):
        s3.upload_part(**upload, PartNumber=number, Body=content)
    return upload


def complete(s3, upload, **options):
    parts = [{"PartNumber": part["PartNumber"], "ETag": part["ETag"]} for part in s3.list_parts(**upload)["Parts"]]
    return s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts}, **options)


def unfinished(s3, bucket):
    return [upload["Key"] for upload in s3.list_multipart_uploads(Bucket=bucket).get("Uploads", [])]


def test_parts_live_in_their_subvolume_and_are_listed_aborted_and_expired(cluster, s3, bucket, files):
    cluster.command("subvolume", "create", files() / "team", "--bytes", "1MiB")
    done, aborted, idle, busy = (begin(s3, bucket, f"team/d/{name}", b"part") for name in "abcd")
    with refused(403, "QuotaExceeded"):
        s3.upload_part(**done, PartNumber=2, Body=bytes(2 * MIB))
    assert unfinished(s3, bucket) == [f"team/d/{name}" for name in "abcd"]
    assert [path.relative_to(files()).parts[0] for path in files().rglob("00001")] == ["team"] * 4
    complete(s3, done)
    s3.abort_multipart_upload(**aborted)
    for directory in [
        *(files() / ".globalfs-uploads").iterdir(),
        files() / "team/.globalfs-uploads" / idle["UploadId"],
    ]:
        os.utime(directory, (0, 0))
    with Gateway(cluster, "eu", "--bucket", f"only=/eu/s3/{bucket}"):
        eventually("the idle upload to go", lambda: len(os.listdir(files() / ".globalfs-uploads")) == 1)
    assert unfinished(s3, bucket) == ["team/d/d"]
    complete(s3, busy)
    assert sorted(str(path.relative_to(root)) for root in [files()] for path in root.rglob("*")) == [
        "team",
        "team/d",
        "team/d/a",
        "team/d/d",
    ]


def test_forgotten_uploads_go_with_a_sweep_or_with_the_next_upload_of_their_subvolume(cluster, s3, bucket, files):
    def directory(top, upload):
        return files() / top / ".globalfs-uploads" / upload["UploadId"]

    cluster.command("subvolume", "create", files() / "old")
    plain, idle, busy, stuck = (begin(s3, bucket, key, b"part") for key in ["plain", "old/a", "old/b", "old/c"])
    # The pointers now lead nowhere.
    (files() / "old").rename(files() / "team")
    (directory("team", stuck) / "by a mount").mkdir()
    pointers = (files() / ".globalfs-uploads").iterdir()
    for path in [*pointers, directory("team", idle), directory("team", stuck)]:
        os.utime(path, (0, 0))
    with Gateway(cluster, "eu", "--bucket", f"only=/eu/s3/{bucket}"):
        eventually("the sweep", lambda: os.listdir(files()) == ["team"])
    with refused(404, "NoSuchUpload"):
        s3.list_parts(**plain)
    assert directory("team", idle).exists()
    begin(s3, bucket, "team/d")
    assert not directory("team", idle).exists()
    complete(s3, busy | {"Key": "team/b"})
    assert read(s3, bucket, "team/b") == b"part"


def test_refused_deletion_of_a_bucket_leaves_its_uploads(cluster, s3, bucket, files):
    cluster.command("subvolume", "create", files() / "team")
    upload = begin(s3, bucket, "team/f", b"part")
    with refused(409, "BucketNotEmpty"):
        s3.delete_bucket(Bucket=bucket)
    complete(s3, upload)


def test_refused_deletion_of_a_bucket_leaves_its_empty_directories(s3, bucket, files):
    s3.put_object(Bucket=bucket, Key="emptied/f")
    (files() / "emptied/f").unlink()
    (files() / "link").symlink_to("nowhere")
    with refused(409, "BucketNotEmpty"):
        s3.delete_bucket(Bucket=bucket)
    assert sorted(os.listdir(files())) == ["emptied", "link"]

    (files() / "link").unlink()
    s3.delete_bucket(Bucket=bucket)
    assert not files().exists()


def test_root_of_a_subvolume_outlives_its_key_and_its_last_object(cluster, s3, bucket, files):
    cluster.command("subvolume", "create", files() / "team")
    for key in "team/", "team/f":
        s3.put_object(Bucket=bucket, Key=key)
    s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "team/"}]})
    s3.delete_object(Bucket=bucket, Key="team/f")
    assert os.listdir(files() / "team") == []


def test_upload_in_the_root_of_the_bucket_still_ends_in_a_subvolume(cluster, s3, bucket, files):
    """Releases have begun all uploads there."""
    done, aborted = (begin(s3, bucket, f"team/{name}", b"part") for name in "ab")
    cluster.command("subvolume", "create", files() / "team")
    assert unfinished(s3, bucket) == ["team/a", "team/b"]
    complete(s3, done)
    s3.abort_multipart_upload(**aborted)
    assert (read(s3, bucket, "team/a"), os.listdir(files())) == (b"part", ["team"])


def test_quota_needs_room_for_one_part_beside_the_object(cluster, s3, bucket, files):
    cluster.command("subvolume", "create", files() / "team", "--bytes", "20MiB")
    contents = [random.randbytes(size) for size in (5 * MIB, 6 * MIB, 100)]
    s3.put_object(Bucket=bucket, Key="team/f", Body=b"old")
    upload = begin(s3, bucket, "team/f", *contents)
    with refused(412, "PreconditionFailed"):
        complete(s3, upload, IfNoneMatch="*")
    cluster.command("quota", "set", files() / "team", "--bytes", "16896KiB")
    with refused(403, "QuotaExceeded"):
        complete(s3, upload)
    cluster.command("quota", "set", files() / "team", "--bytes", "18MiB")
    complete(s3, upload)
    assert (read(s3, bucket, "team/f"), os.listdir(files() / "team")) == (b"".join(contents), ["f"])


def test_copied_part_has_at_most_5_gib(s3, bucket, files):
    with (files() / "sparse").open("wb") as file:
        file.truncate((5 << 30) + 1)
    upload = begin(s3, bucket, "f")
    with refused(400, "EntityTooLarge"):
        s3.upload_part_copy(**upload, PartNumber=1, CopySource=f"{bucket}/sparse")
    s3.upload_part_copy(**upload, PartNumber=1, CopySource=f"{bucket}/sparse", CopySourceRange=f"bytes=1-{5 << 30}")
    assert [part["Size"] for part in s3.list_parts(**upload)["Parts"]] == [5 << 30]


@pytest.mark.parametrize("size", [10, 9 * MIB], ids=["whole", "in parts"])
def test_new_metadata_and_tags_change_nothing_else_of_the_file(s3, bucket, files, size):
    def state():
        file = files() / "f"
        stat, names = file.stat(), ["user.own", "system.posix_acl_access"]
        own = (stat.st_ino, stat.st_mode, stat.st_uid, stat.st_gid, stat.st_nlink, stat.st_mtime_ns)
        return own, [os.getxattr(file, name) for name in names], file.read_bytes()

    s3.upload_fileobj(io.BytesIO(random.randbytes(size)), bucket, "f")
    file, entries = (files() / "f", [(1, 6, -1), (2, 4, 99), (4, 0, -1), (16, 4, -1), (32, 0, -1)])
    os.chown(file, 1000, 1001)
    os.link(file, files() / "link")
    os.setxattr(file, "user.own", b"kept")
    os.setxattr(file, "system.posix_acl_access", b"\2\0\0\0" + b"".join(struct.pack("<HHi", *one) for one in entries))
    before, etag = state(), s3.head_object(Bucket=bucket, Key="f")["ETag"]
    new = {"MetadataDirective": "REPLACE", "Metadata": {"a": "b"}}
    with refused(412, "PreconditionFailed"):
        s3.copy_object(Bucket=bucket, Key="f", CopySource=f"{bucket}/f", IfMatch='"0"', **new)
    s3.copy({"Bucket": bucket, "Key": "f"}, bucket, "f", new)
    s3.put_object_tagging(Bucket=bucket, Key="f", Tagging={"TagSet": [{"Key": "c", "Value": "d"}]})
    got = s3.get_object(Bucket=bucket, Key="f", Range="bytes=0-0")
    assert (got["Metadata"], got["TagCount"], got["ETag"]) == ({"a": "b"}, 1, etag)
    assert state() == before


def test_parts_of_the_object_itself_in_another_order_are_new_content(s3, bucket):
    halves = [random.randbytes(5 * MIB) for _ in range(2)]
    s3.put_object(Bucket=bucket, Key="f", Body=b"".join(halves))
    upload = begin(s3, bucket, "f")
    for number, start in enumerate([5 * MIB, 0], 1):
        part = {"PartNumber": number, "CopySourceRange": f"bytes={start}-{start + 5 * MIB - 1}"}
        s3.upload_part_copy(**upload, **part, CopySource=f"{bucket}/f")
    complete(s3, upload)
    assert read(s3, bucket, "f") == halves[1] + halves[0]
