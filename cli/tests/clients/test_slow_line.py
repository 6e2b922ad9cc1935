"""A line on which one blob takes about twice the mount's deadline."""

import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from clouds import BUCKET, KEY, SECRET, only_loopback, server
from machines import BINARY, MIB, NODE, SHORT_TIMEOUT, Cluster, free_port, run

pytestmark = pytest.mark.long

CONTENT = os.urandom(4 * MIB)


@pytest.fixture
def slow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
    monkeypatch.setenv("GLOBALFS_TENANTS", str(tmp_path / "joined"))
    (tmp_path / "s3" / BUCKET).mkdir(parents=True)

    with only_loopback(), ExitStack() as stack:
        run("ip", "link", "set", "lo", "mtu", 1500)
        run("tc", "qdisc", "add", "dev", "lo", "root", "tbf", "rate", "2mbit", "burst", "16k", "latency", "50ms")
        port = free_port()
        stack.enter_context(server(port, os.environ["GLOBALFS_DELAYED_S3"], tmp_path / "s3", f"127.0.0.1:{port}"))

        cluster = Cluster(tmp_path)
        stack.callback(cluster.stop)
        bucket = f'{{ url = "s3://{BUCKET}/eu", endpoint = "http://127.0.0.1:{port}", allow_http = true }}'
        run(BINARY, "init", cluster.operator, "--regions", "eu", "--bucket", bucket)
        cluster.start(cluster.operator, *NODE, "eu-1", "--found")
        cluster.insist("place", "apply")
        yield cluster


def write_and_read(cluster: Cluster, directory: str, machine: Path | None = None) -> None:
    options = f"deadline={SHORT_TIMEOUT}s,subdir={directory}"
    with cluster.mounting(options, machine) as mount:
        (mount / "file").write_bytes(CONTENT)

    with cluster.mounting(options, machine) as mount:
        assert (mount / "file").read_bytes() == CONTENT


def test_mount_waits_for_a_slow_bucket(slow: Cluster) -> None:
    write_and_read(slow, "/eu")


def test_tenant_waits_for_a_slow_cache_node_and_its_bucket(slow: Cluster) -> None:
    slow.add_cache("eu-c1")
    slow.command("subvolume", "create", "/eu/team")
    with slow.mounting("subdir=/eu/team") as mount:
        mount.chmod(0o777)
    slow.command("tenant", "create", "acme", "--write", "/eu/team")
    run(BINARY, "join", "--name", "gpu-1", input=slow.command("tenant", "token", "acme").stdout)

    write_and_read(slow, "/eu/team", slow.root / "joined/acme")
