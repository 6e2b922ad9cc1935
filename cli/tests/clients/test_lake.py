"""A platform team's day in front of a lake on MinIO, with and without versioning."""

import json
import os
import random
import shutil
from concurrent.futures import ThreadPoolExecutor

import boto3
import pytest
from botocore.config import Config
from clouds import server
from machines import BINARY, MIB, Cluster, eventually, free_port, run

USER, PASSWORD = "owner", "password"
INTERVAL_S = 5


@pytest.fixture
def minio(tmp_path):
    program = shutil.which("minio")
    if not program:
        pytest.skip("MinIO is installed only where micromamba is")
    port = free_port()
    variables = {"MINIO_ROOT_USER": USER, "MINIO_ROOT_PASSWORD": PASSWORD, "MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
    with server(port, program, "server", "--quiet", f"--address=127.0.0.1:{port}", tmp_path / "minio", **variables):
        yield f"http://127.0.0.1:{port}"


class Owner:
    """The other program, which knows what the lake has."""

    def __init__(self, endpoint, has_versions):
        keys = {"aws_access_key_id": USER, "aws_secret_access_key": PASSWORD}
        config = Config(retries={"max_attempts": 10})
        self.s3 = boto3.client("s3", "us-east-1", endpoint_url=endpoint, config=config, **keys)
        self.s3.create_bucket(Bucket="lake")
        if has_versions:
            self.s3.put_bucket_versioning(Bucket="lake", VersioningConfiguration={"Status": "Enabled"})
        self.files = {}

    def put(self, path, size=2000):
        self.files[path] = os.urandom(size)
        self.s3.put_object(Bucket="lake", Key=f"set/{path}", Body=self.files[path])

    def delete(self, path):
        del self.files[path]
        self.s3.delete_object(Bucket="lake", Key=f"set/{path}")

    def get(self, path):
        return self.s3.get_object(Bucket="lake", Key=f"set/{path}")["Body"].read()

    def each(self, action, paths):
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(action, paths))


def contents(top):
    return {str(path.relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file()}


def await_passes(cluster, count):
    """Until so many passes have begun after this call, and ended."""

    def latest():
        [source] = cluster.json("source", "list")["sources"]
        return source["follows"][0].get("current_as_of_unix_s")

    seen = {latest()}
    eventually("the passes", lambda: seen.add(latest()) or len(seen) > count)


@pytest.mark.long
@pytest.mark.parametrize("has_versions", [False, True])
def test_two_regions_follow_a_lake_and_send_results_back(tmp_path, minio, has_versions, request):
    owner = Owner(minio, has_versions)
    paths = [f"{number % 7}/{number}" for number in range(700)]
    owner.each(owner.put, paths)
    for name in ["log", "model", "contested"]:
        owner.put(name, 5 * MIB)
    keys = tmp_path / "keys"
    keys.write_text(f"aws_access_key_id = {USER}\naws_secret_access_key = {PASSWORD}\n")
    access = ["--keys", keys, "--endpoint", minio]

    cluster = Cluster(tmp_path)
    request.addfinalizer(cluster.stop)
    cluster.found()
    cluster.command("import", "s3://lake/set", "/eu/lake", "--region", "eu", f"--follow={INTERVAL_S}s", *access)
    cluster.command("snapshot", "create", "/", "first")
    first = dict(owner.files)

    random.Random(1).shuffle(paths)
    owner.each(owner.put, [*paths[:350], *(f"new/{number % 5}/{number}" for number in range(350))])
    owner.each(owner.delete, paths[350:650])
    # The pass that is under way may have missed some.
    await_passes(cluster, 2)
    top = cluster.mounted("/eu/lake")
    assert contents(top) == owner.files
    with cluster.mounting("cache_size=0", region="eu") as mount:
        assert contents(mount / "eu/lake") == owner.files
    if has_versions:
        assert contents(cluster.mounted("/.snapshots/first/eu/lake")) == first

    ours = {"log.1": first["log"], "log": b"a new log", "model": first["model"] + b"tuned", "results/a": b"result"}
    shutil.copy(top / "log", top / "log.1")
    (top / "log").write_bytes(ours["log"])
    for name in ["model", "contested"]:
        with (top / name).open("ab") as file:
            file.write(b"tuned")
            file.flush()
            os.fsync(file.fileno())
    (top / "results").mkdir()
    (top / "results/a").write_bytes(ours["results/a"])
    run(BINARY, "sync", cluster.mount)
    owner.put("contested")

    send_back = ["copy", "globalfs:/eu/lake", "s3://lake/set", "--region", "eu", "--json", *access]
    sent = json.loads(cluster.command(*send_back, code=6).stdout.splitlines()[-1])
    assert sent["copied"] == len(ours)
    assert {path: owner.get(path) for path in [*ours, "contested"]} == ours | {"contested": owner.files["contested"]}
    await_passes(cluster, 2)
    with cluster.mounting("cache_size=0", region="ap") as mount:
        assert contents(mount / "eu/lake") == owner.files | ours | {"contested": first["contested"] + b"tuned"}
    assert (cluster.mount / ".snapshots/first/eu/lake/log").read_bytes() == first["log"]

    # The user settles the conflict by keeping both versions.
    (top / "contested").rename(top / "ours")
    run(BINARY, "sync", cluster.mount)
    assert json.loads(cluster.command(*send_back).stdout.splitlines()[-1])["copied"] == 1
    assert cluster.json("import", "s3://lake/set", "/eu/lake", "--delete", "--bring-back")["created"] == 1
    assert json.loads(cluster.command(*send_back).stdout.splitlines()[-1])["copied"] == 0
