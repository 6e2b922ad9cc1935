"""The gateway, `globalfs copy`, the Python package, tenants, encryption and reloads. `./x clients` runs these tests."""

import pytest
from machines import Gateway, running


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    """Tests count its blobs, so no node may rewrite what an earlier test has left."""
    with running(tmp_path_factory.mktemp("cluster"), compacts=False) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def gateway(cluster):
    with Gateway(cluster, "eu", "--buckets-in", "/eu/s3") as gateway:
        yield gateway


@pytest.fixture(scope="session")
def far_gateway(cluster):
    with Gateway(cluster, "us", "--buckets-in", "/eu/s3") as gateway:
        yield gateway


@pytest.fixture
def s3(gateway):
    return gateway.s3


@pytest.fixture
def bucket(cluster, s3):
    name = f"bucket-{next(cluster.numbers)}"
    s3.create_bucket(Bucket=name)
    return name


@pytest.fixture
def files(cluster, bucket):
    """Gives the bucket's directory in a mount."""
    return lambda: cluster.mounted(f"/eu/s3/{bucket}")
