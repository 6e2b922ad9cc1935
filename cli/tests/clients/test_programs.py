"""Real programs write through the gateway, and a mount checks the result."""

import json
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import deltalake
import pyarrow
import pyarrow.fs
import pyarrow.parquet
import pytest
from machines import MIB, run


@pytest.fixture
def tree(tmp_path):
    tree = shutil.copytree(Path(__file__).parents[3] / "docs", tmp_path / "tree")
    (tree / "images/große Datei + 100%.bin").write_bytes(os.urandom(17 * MIB + 5))
    return tree


def test_aws_cli_syncs_copies_and_removes(gateway, bucket, files, tree, tmp_path):
    def aws(*arguments):
        return run("aws", "--endpoint-url", gateway.endpoint, "s3", *arguments, env=os.environ | gateway.variables)

    aws("sync", tree, f"s3://{bucket}/in")
    aws("mv", "--recursive", f"s3://{bucket}/in", f"s3://{bucket}/moved")
    assert os.listdir(files()) == ["moved"]
    aws("sync", f"s3://{bucket}/moved", tmp_path / "out")
    for copy in files() / "moved", tmp_path / "out":
        run("diff", "-r", tree, copy)
    (files() / "by/a/mount").mkdir(parents=True)
    (files() / "by/a/mount/file").touch()
    aws("rb", "--force", f"s3://{bucket}")
    assert not files().exists()


def test_aws_cli_uploads_many_empty_files_among_others(gateway, bucket, files, tmp_path):
    for number in range(40):
        (tmp_path / str(number)).write_bytes(b"x" * (number % 2))
    sync = ["aws", "--endpoint-url", gateway.endpoint, "s3", "sync", tmp_path, f"s3://{bucket}"]
    # A misread reply is waited for until this timeout, and then fails the command, which may not try again.
    run(*sync, "--cli-read-timeout", 30, env=os.environ | gateway.variables | {"AWS_MAX_ATTEMPTS": "1"})
    run("diff", "-r", tmp_path, files())


def test_javascript_sdk_works_with_its_default_settings(cluster, gateway, tmp_path):
    bucket, large = f"javascript-{next(cluster.numbers)}", os.urandom(11 * MIB + 5)
    (tmp_path / "large").write_bytes(large)
    variables = os.environ | gateway.variables
    variables["AWS_ENDPOINT_URL"] = f"http://s3.localhost:{gateway.port}"
    variables["NODE_PATH"] = f"{os.environ['GLOBALFS_NODE_MODULES']}/node_modules"
    done = run("node", Path(__file__).with_name("javascript_sdk.cjs"), bucket, tmp_path / "large", env=variables)
    kept = {"a/grüße + 100%": b"text", "a/stream": large, "empty": b"", "parts": large, "presigned": b"from a page"}
    assert json.loads(done.stdout) == {
        "hosts": [f"{bucket}.s3.localhost"],
        "listed": sorted([*kept, "gone/1", "gone/2"]),
        "intact": [True] * 3,
        "missing": "NoSuchKey",
        "presigned": [200, "a b", "from a page"],
    }
    top = cluster.mounted(f"/eu/s3/{bucket}")
    assert sorted(str(path.relative_to(top)) for path in top.rglob("*")) == ["a", *kept]
    assert [key for key, content in kept.items() if (top / key).read_bytes() != content] == []
    assert gateway.s3.head_object(Bucket=bucket, Key="parts")["ETag"].endswith('-3"')


def test_rclone_syncs_and_checks(gateway, bucket, files, tree):
    def rclone(*arguments):
        remote = ["--s3-provider", "Other", "--s3-endpoint", gateway.endpoint, "--s3-upload-cutoff", "8M"]
        keys = ["--s3-access-key-id", gateway.key["access_key"], "--s3-secret-access-key", gateway.key["secret_key"]]
        return run(
            "rclone", "--config", os.devnull, "--retries", 1, "--low-level-retries", 1, *remote, *keys, *arguments
        )

    rclone("sync", tree, f":s3:{bucket}")
    (tree / "tutorial.md").unlink()
    os.utime(tree / "reference.md", (1, 1))
    rclone("sync", tree, f":s3:{bucket}")
    assert "could not be checked" not in rclone("check", tree, f":s3:{bucket}").stderr
    run("diff", "-r", tree, files())


def test_restic_backs_up_and_the_mount_restores(gateway, bucket, files, tree, tmp_path):
    def restic(repository, *arguments):
        variables = os.environ | gateway.variables | {"RESTIC_PASSWORD": "test"}
        run("restic", "--no-cache", "--repo", repository, *arguments, env=variables, cwd=tree)

    for arguments in ["init"], ["backup", "."], ["check", "--read-data"]:
        restic(f"s3:{gateway.endpoint}/{bucket}", *arguments)
    restic(files(), "restore", "--no-lock", "latest", "--target", tmp_path / "out")
    run("diff", "-r", tree, tmp_path / "out")


def test_pyarrow_writes_and_filters_parquet(gateway, bucket, files):
    keys = {name: gateway.key[name] for name in ("access_key", "secret_key")}
    s3 = pyarrow.fs.S3FileSystem(endpoint_override=gateway.endpoint, region="us-east-1", **keys)
    table = pyarrow.table({"n": range(300_000), "part": [n % 3 for n in range(300_000)]})
    pyarrow.parquet.write_to_dataset(table, f"{bucket}/table", ["part"], filesystem=s3)
    found = pyarrow.parquet.read_table(f"{bucket}/table", filesystem=s3, filters=[("part", "=", 1), ("n", "<", 9)])
    assert sorted(found["n"].to_pylist()) == [1, 4, 7]
    assert pyarrow.parquet.read_table(files() / "table").sort_by("n")["n"] == table["n"]
    s3.delete_dir(f"{bucket}/table")
    assert os.listdir(files()) == []


def test_delta_writers_in_two_regions_lose_no_commit(gateway, far_gateway, bucket, files):
    def append(through, numbers):
        options = through.variables | {"AWS_ALLOW_HTTP": "true"}
        for n in numbers:
            deltalake.write_deltalake(
                f"s3://{bucket}/t", pyarrow.table({"n": [n]}), mode="append", storage_options=options
            )

    append(gateway, [0])
    with ThreadPoolExecutor() as pool:
        list(pool.map(append, [gateway, far_gateway], [range(1, 11), range(11, 21)]))
    table = deltalake.DeltaTable(files() / "t")
    assert table.version() == 20
    assert sorted(pyarrow.parquet.read_table(table.file_uris())["n"].to_pylist()) == list(range(21))
