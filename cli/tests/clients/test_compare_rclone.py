"""`globalfs copy --delete` beside `rclone sync --metadata`, while buckets on moto change in every way."""

import json
import logging
import os
import random
import shutil

import pytest
from machines import BINARY, MIB, keys_in, run, s3_client
from moto.server import ThreadedMotoServer
from seeds import seeds

pytestmark = pytest.mark.long

FOLDERS = ["", "", "d/", "d/e/", "ü {1}/"]
NAMES = ["a.html", "b.css", "c", "100% +x.png", "q?#.json"]
HEADERS = {"ContentType": ["text/html", "image/x-own", "binary/octet-stream"], "CacheControl": ["no-store"]}
HEADERS |= {"ContentEncoding": ["br"], "ContentDisposition": ["inline"], "ContentLanguage": ["de"]}


class Far:
    def __init__(self, cluster, endpoint):
        self.cluster, self.endpoint = cluster, endpoint
        self.s3 = s3_client(endpoint, {"access_key": "test", "secret_key": "test"})
        self.variables = os.environ | {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test"}
        self.config = cluster.machine("client.eu") / "cluster.toml"

    def bucket(self):
        self.s3.create_bucket(Bucket=(name := f"far-{next(self.cluster.numbers)}"))
        return name

    def copy(self, *arguments, code=0):
        command = [BINARY, "--config", self.config, "copy", "--region", "eu", "--endpoint", self.endpoint, "--json"]
        return json.loads(run(*command, "--delete", "--yes", *arguments, env=self.variables, code=code).stdout)

    def rclone(self, source, target):
        options = ["--s3-provider", "Other", "--s3-env-auth", "--s3-endpoint", self.endpoint, "--config", os.devnull]
        variables = {name: value for name, value in self.variables.items() if "_CA_" not in name}
        run("rclone", "sync", "--metadata", *options, f":s3:{source}", f":s3:{target}", env=variables)

    def empty(self, bucket):
        for key in keys_in(self.s3, bucket):
            self.s3.delete_object(Bucket=bucket, Key=key)


@pytest.fixture(scope="module")
def far(cluster):
    logging.getLogger("werkzeug").disabled = True
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    yield Far(cluster, "http://{}:{}".format(*server.get_host_and_port()))
    server.stop()


def describe(s3, bucket):
    found = {}
    for key in (key for key in keys_in(s3, bucket) if not key.endswith("/")):
        got = s3.get_object(Bucket=bucket, Key=key)
        metadata = {
            name: value for name, value in got["Metadata"].items() if name not in ["mtime", "sourceversion", "btime"]
        }
        found[key] = hash(got["Body"].read()), metadata, {name: got.get(name) for name in HEADERS}
    return found


def describe_export(s3, bucket):
    """For objects that were files, and so must have a mode and an owner too."""
    described = describe(s3, bucket)
    for _, metadata, _ in described.values():
        assert [metadata.pop(name) for name in ["mode", "uid", "gid"]] == ["0100644", "0", "0"]
    return described


def change(s3, bucket, dice):
    step, key = dice.choice(["put", "put", "put", "delete", "marker"]), dice.choice(FOLDERS) + dice.choice(NAMES)
    print(step, bucket, key)
    if step == "put":
        described = {
            name: dice.choice(values)
            for name, values in HEADERS.items()
            if name == "ContentType" or dice.random() < 0.3
        }
        metadata = dice.choice([{}, {"by": str(dice.random())}, {"two-words": "a b"}])
        body = dice.randbytes(dice.choices([0, 9, 5 * MIB], [5, 30, 1])[0])
        s3.put_object(Bucket=bucket, Key=key, Body=body, Metadata=metadata, **described)
    elif step == "delete":
        s3.delete_object(Bucket=bucket, Key=key)
    else:
        s3.put_object(Bucket=bucket, Key=dice.choice(["d/", "d/empty/", "gone/"]))


@pytest.mark.timeout(0 if "COMPARE_MINUTES" in os.environ else None)
def test_copy_ends_as_rclone_does(far):
    """From bucket to bucket, and by way of the volume."""
    for seed in seeds([1]):
        dice, inside = random.Random(seed), f"/eu/compare-{next(far.cluster.numbers)}"
        source, direct, back, reference = buckets = [far.bucket() for _ in range(4)]
        ways = [(f"s3://{source}", f"s3://{direct}"), (f"s3://{source}", f"globalfs:{inside}")]
        ways.append((f"globalfs:{inside}", f"s3://{back}"))
        far.s3.put_object(Bucket=source, Key="stays.txt", Body=b"1", ContentType="text/plain")
        for count in 25, 8:
            for bucket in count * [source] + 4 * [direct, back]:
                change(far.s3, bucket, dice)
            for ends in ways:
                far.copy(*ends)
            # rclone starts afresh, because it does not compare metadata.
            far.empty(reference)
            far.rclone(source, reference)
            wanted = describe(far.s3, source)
            for bucket in direct, reference:
                assert describe(far.s3, bucket) == wanted, f"{bucket} of {buckets}, seed {seed}"
            assert describe_export(far.s3, back) == wanted, f"{back} of {buckets}, seed {seed}"
            folders = {key[: at + 1] for key in keys_in(far.s3, source) for at, one in enumerate(key) if one == "/"}
            assert {key for bucket in (direct, back) for key in keys_in(far.s3, bucket)} <= wanted.keys() | folders
        assert far.copy(*ways[1])["copied"] == 0, f"once more, seed {seed}"
        for bucket in buckets:
            far.empty(bucket)
        shutil.rmtree(far.cluster.mounted(inside))


def test_object_that_is_replaced_within_its_second_is_imported_again(far, tmp_path):
    bucket = far.bucket()
    for content in b"1", b"2", b"3":
        far.s3.put_object(Bucket=bucket, Key="state", Body=content)
        far.copy(f"s3://{bucket}", tmp_path)
        assert (tmp_path / "state").read_bytes() == content


def test_gateway_serves_what_was_imported_and_files_are_exported_with_a_type(far, s3, bucket, files):
    source, target = far.bucket(), far.bucket()
    far.s3.put_object(Bucket=source, Key="look", Body=b"x", ContentType="text/css", Metadata={"by": "build"})
    far.copy(f"s3://{source}", f"globalfs:/eu/s3/{bucket}")
    assert describe(s3, bucket) == describe(far.s3, source)
    (files() / "index.html").write_text("<p>")
    (files() / "look").write_text("written anew")
    files()
    far.copy(f"globalfs:/eu/s3/{bucket}", f"s3://{target}")
    assert describe_export(far.s3, target) == describe(s3, bucket)


@pytest.mark.parametrize("odd", ["/top", "d//x", "d/Icon\t", "d/../x"])
def test_key_that_is_no_path_fails_alone_and_is_never_taken_for_another(far, tmp_path, odd):
    bucket = far.bucket()
    for key in "top", "x", "d/x", odd:
        far.s3.put_object(Bucket=bucket, Key=key, Body=b"1")
    keys = keys_in(far.s3, bucket)
    assert far.copy(f"s3://{bucket}", tmp_path, code=6)["failed"] == 1
    assert sorted(str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*")) == ["d", "d/x", "top", "x"]
    far.copy(tmp_path, f"s3://{bucket}", code=6)
    assert keys_in(far.s3, bucket) == keys
    if "Icon" in odd:
        far.copy(f"s3://{bucket}", tmp_path, "--exclude", "Icon?")
