"""The same random steps on the gateway and on moto, with a mount that writes into the gateway's bucket.

The comments that begin with "Differs" are the rows of the table in docs/gateway.md.
"""

import os
import random
import socket

import pytest
from botocore.exceptions import ClientError
from machines import MIB, keys_in, s3_client
from moto import mock_aws
from seeds import seeds

pytestmark = pytest.mark.long

# Their order as names is not that as keys. Differs: no name is both a file and a directory.
DIRECTORIES = ["a", "a-", "a b"]
FILES = ["a!", "a0", "f", "ü+%20&"]
STEPS = 100
DESCRIPTION = ["ContentLength", "ContentRange", "ContentType", "CacheControl", "Metadata"]


@pytest.fixture
def moto(monkeypatch):
    """It answers in this process. Its address is a port of this test on which nothing listens."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        endpoint = f"http://127.0.0.1:{reserved.getsockname()[1]}"
        monkeypatch.setenv("MOTO_S3_CUSTOM_ENDPOINTS", endpoint)
        with mock_aws():
            yield s3_client(endpoint, {"access_key": "moto", "secret_key": "moto"})


class Play:
    def __init__(self, cluster, s3, moto, seed):
        self.cluster, self.s3, self.moto, self.dice = (cluster, s3, moto, random.Random(seed))
        self.bucket, self.uploads = f"compared-{next(cluster.numbers)}", []
        # Differs: what a mount has written, and what was joined from copied parts, has no MD5 as its ETag.
        self.opaque = set()
        self.both("create_bucket")

    def both(self, operation, view=lambda _: None, each=({}, {}), **arguments):
        """Returns the two responses, unless both are the same refusal."""
        print(operation, {name: len(value) if name == "Body" else value for name, value in arguments.items()})
        responses, seen = [], []
        for client, own in zip([self.s3, self.moto], each, strict=True):
            try:
                responses.append(getattr(client, operation)(Bucket=self.bucket, **arguments, **own))
                seen.append(view(responses[-1]))
            except ClientError as error:
                seen.append((error.response["ResponseMetadata"]["HTTPStatusCode"], error.response["Error"]["Code"]))
        assert seen[0] == seen[1]
        return responses

    def directory(self, least=0):
        return "".join(f"{name}/" for name in self.dice.choices(DIRECTORIES, k=self.dice.randint(least, 2)))

    def new_key(self):
        return self.directory() + self.dice.choice(FILES)

    def keys(self):
        return keys_in(self.moto, self.bucket)

    def old_key(self, directories=False):
        """Usually one that exists."""
        keys = [key for key in self.keys() if directories or not key.endswith("/")]
        return self.dice.choice(keys) if keys and self.dice.random() < 0.9 else self.new_key()

    def content(self):
        return self.dice.randbytes(self.dice.choice([0, 1, 100, 5000, 70_000]))

    def description(self):
        number = self.dice.randrange(100)
        options = {
            "ContentType": f"text/x-{number}",
            "CacheControl": f"max-age={number}",
            "Metadata": {"n": f"{number}"},
        }
        return {name: value for name, value in options.items() if self.dice.random() < 0.5}

    def tagging(self):
        return self.dice.choice([{}, {"Tagging": f"t={self.dice.randrange(100)}"}])

    def if_match(self, key):
        """Each side's own ETag."""
        heads = self.both("head_object", Key=key)
        return [{"IfMatch": head["ETag"]} for head in heads] or ({}, {})

    def step_put(self):
        key, condition = (self.dice.choice([self.new_key, self.old_key])(), self.dice.randrange(6))
        each = self.if_match(key) if condition == 0 else ({}, {})
        options = {1: {"IfNoneMatch": "*"}, 2: {"IfMatch": '"0"'}}.get(condition, {}) | self.description()
        self.both(
            "put_object", lambda put: put["ETag"], each, Key=key, Body=self.content(), **options, **self.tagging()
        )

    def step_put_directory(self):
        self.both("put_object", Key=self.directory(1), ContentType="application/x-directory")

    def step_get(self):
        def view(got):
            return [got["Body"].read(), *map(got.get, DESCRIPTION)]

        key = self.old_key(directories=True)
        heads = self.both("head_object", lambda head: list(map(head.get, DESCRIPTION)), Key=key)
        ranges = ["0-0", "7-", "-9", "50-6000", "70000-"] if heads and heads[0]["ContentLength"] else []
        self.both("get_object", view, Key=key, **self.dice.choice([{}, *({"Range": f"bytes={one}"} for one in ranges)]))
        self.both("get_object_tagging", lambda got: got["TagSet"], Key=key)
        if heads:
            self.both("get_object", view, [{"IfNoneMatch": head["ETag"]} for head in heads], Key=key)

    def step_tag(self):
        key = self.old_key()
        if not self.both("head_object", Key=key):
            return
        if self.dice.random() < 0.3:
            self.both("delete_object_tagging", Key=key)
        else:
            self.both(
                "put_object_tagging", Key=key, Tagging={"TagSet": [{"Key": "t", "Value": f"{self.dice.random()}"}]}
            )

    def clear_target(self, source, target):
        """On S3 a copy has only its source's tags, but moto adds them to the last that its key has had."""
        if source != target and source in self.keys():
            self.moto.put_object(Bucket=self.bucket, Key=target)

    def step_copy(self):
        source = self.old_key()
        key, options = self.dice.choice([source, self.new_key()]), {}
        # A copy onto itself must replace the metadata.
        if key == source or self.dice.random() < 0.5:
            options |= {"MetadataDirective": "REPLACE", "ContentType": "text/x-copy"} | self.description()
        if self.dice.random() < 0.3:
            options |= {"TaggingDirective": "REPLACE", "Tagging": "copied=yes"}
        self.clear_target(source, key)
        if copied := self.both("copy_object", Key=key, CopySource={"Bucket": self.bucket, "Key": source}, **options):
            # Differs: a copy keeps the ETag of an object that was uploaded in parts.
            ours, theirs = (one["CopyObjectResult"]["ETag"] for one in copied)
            if "-" in ours:
                self.opaque.add(theirs)

    def step_delete(self):
        self.both("delete_object", Key=self.old_key(directories=True))

    def delete_all(self, prefix):
        """As Hadoop's S3A and `aws s3 rm --recursive` do it."""
        if objects := [{"Key": key} for key in keys_in(self.s3, self.bucket, Prefix=prefix)]:
            self.both(
                "delete_objects", lambda done: (len(done["Deleted"]), done.get("Errors")), Delete={"Objects": objects}
            )

    def step_delete_tree(self):
        prefix = self.directory(1)
        self.delete_all(prefix)
        assert not (self.mounted() / prefix).exists()

    def step_list(self):
        query = {"Prefix": self.new_key()[: self.dice.randrange(6)], "Delimiter": self.dice.choice(["", "/", "/", "-"])}
        paging = {"MaxKeys": self.dice.choice([1, 2, 5, 1000])}
        operation = self.dice.choice(["list_objects", "list_objects_v2"])
        if not query["Delimiter"]:
            query["Marker" if operation == "list_objects" else "StartAfter"] = self.new_key()[: self.dice.randrange(6)]
        print(operation, query, paging)
        # All our pages together must equal the reference's single one.
        ours = keys_in(self.s3, self.bucket, operation, **query, **paging)
        assert ours == keys_in(self.moto, self.bucket, operation, **query)

    def step_begin_upload(self):
        key = self.new_key()
        begun = self.both("create_multipart_upload", Key=key, **self.description(), **self.tagging())
        self.uploads.append((key, [{"UploadId": one["UploadId"]} for one in begun]))
        self.send_part(*self.uploads[-1], 1)

    def send_part(self, key, ids, number):
        source = self.old_key()
        if self.dice.random() < 0.3 and source in self.keys():
            self.both(
                "upload_part_copy",
                each=ids,
                Key=key,
                PartNumber=number,
                CopySource={"Bucket": self.bucket, "Key": source},
            )
        else:
            content = self.dice.randbytes(5 * MIB) if self.dice.random() < 0.15 else self.content()
            self.both("upload_part", lambda part: part["ETag"], ids, Key=key, PartNumber=number, Body=content)

    def step_continue_upload(self):
        if not self.uploads:
            return
        key, ids = upload = self.dice.choice(self.uploads)
        if self.dice.random() < 0.4:
            self.send_part(key, ids, self.dice.randint(1, 3))
        self.both("list_multipart_uploads", lambda listed: sorted(one["Key"] for one in listed["Uploads"]))
        listed = self.both(
            "list_parts", lambda got: [(one["PartNumber"], one["Size"]) for one in got["Parts"]], ids, Key=key
        )
        parts = [[{name: one[name] for name in ["PartNumber", "ETag"]} for one in side["Parts"]] for side in listed]
        if self.dice.random() < 0.2:
            self.both("abort_multipart_upload", each=ids, Key=key)
            self.uploads.remove(upload)
            return
        each = [own | {"MultipartUpload": {"Parts": side}} for own, side in zip(ids, parts, strict=True)]
        if done := self.both("complete_multipart_upload", each=each, Key=key):
            self.uploads.remove(upload)
            if parts[0] != parts[1]:
                self.opaque.add(done[1]["ETag"])

    def mounted(self):
        return self.cluster.mounted(f"/eu/s3/{self.bucket}")

    def make_directories(self, root, key):
        """Differs: a directory that a mount makes is an object."""
        for end in [at + 1 for at, letter in enumerate(key) if letter == "/"]:
            if not (root / key[:end]).exists():
                (root / key[:end]).mkdir()
                self.moto.put_object(Bucket=self.bucket, Key=key[:end], ContentType="application/x-directory")

    def step_mount_writes(self):
        root, key, content = (self.mounted(), self.dice.choice([self.new_key, self.old_key])(), self.content() + b".")
        mode = self.dice.choice(["wb", "ab"])
        print("a mount writes", key, mode, len(content))
        self.make_directories(root, key)
        before = (root / key).read_bytes() if mode == "ab" and (root / key).exists() else b""
        with (root / key).open(mode) as file:
            file.write(content)
        self.opaque.add(self.moto.put_object(Bucket=self.bucket, Key=key, Body=before + content)["ETag"])

    def step_mount_makes_directory(self):
        key = self.directory(1)
        print("a mount makes", key)
        self.make_directories(self.mounted(), key)

    def step_mount_moves_or_removes(self):
        root, key, target = (self.mounted(), self.old_key(), self.dice.choice([None, self.new_key()]))
        if key == target or key not in self.keys():
            return
        print("a mount moves", key, "to", target)
        if target:
            self.make_directories(root, target)
            (root / key).rename(root / target)
            self.clear_target(key, target)
            copied = self.moto.copy_object(
                Bucket=self.bucket, Key=target, CopySource={"Bucket": self.bucket, "Key": key}
            )
            if "-" in self.s3.head_object(Bucket=self.bucket, Key=target)["ETag"]:
                self.opaque.add(copied["CopyObjectResult"]["ETag"])
        else:
            (root / key).unlink()
        self.moto.delete_object(Bucket=self.bucket, Key=key)
        # Differs: the directories that a mount empties stay until it removes them.
        while (key := os.path.dirname(key)) and not any(other.startswith(f"{key}/") for other in self.keys()):
            (root / key).rmdir()

    def compare_listings(self):
        ours, theirs = (
            client.list_objects_v2(Bucket=self.bucket).get("Contents", []) for client in [self.s3, self.moto]
        )
        assert [(one["Key"], one["Size"]) for one in ours] == [(one["Key"], one["Size"]) for one in theirs]
        for one, other in zip(ours, theirs, strict=True):
            assert one["ETag"] == other["ETag"] or other["ETag"] in self.opaque, one["Key"]

    def run(self):
        steps = [name for name in dir(self) if name.startswith("step_")] + ["step_put", "step_get", "step_get"]
        for _ in range(STEPS):
            getattr(self, self.dice.choice(steps))()
            self.compare_listings()
        root = self.mounted()
        for key in self.keys():
            content = self.moto.get_object(Bucket=self.bucket, Key=key)["Body"].read()
            assert (root / key).is_dir() if key.endswith("/") else (root / key).read_bytes() == content, key
        self.delete_all("")
        self.both("delete_bucket")


@pytest.mark.timeout(0 if "COMPARE_MINUTES" in os.environ else None)
def test_gateway_answers_as_moto_does(cluster, s3, moto):
    for seed in seeds([1, 2]):
        Play(cluster, s3, moto, seed).run()
