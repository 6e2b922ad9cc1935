"""The gateway, `globalfs copy`, the Python package, tenants, encryption and reloads. `./x clients` runs these tests."""

import os

import pytest
from machines import Gateway, running

# No client may find other endpoints or keys than a test gives it.
for name in [name for name in os.environ if name.startswith(("AWS_", "GLOBALFS_")) or name.lower().endswith("_proxy")]:
    if name not in ["GLOBALFS_BINARY", "GLOBALFS_DELAYED_S3", "GLOBALFS_FSX", "GLOBALFS_NODE_MODULES"]:
        del os.environ[name]
os.environ.update(AWS_EC2_METADATA_DISABLED="true", AWS_CONFIG_FILE=os.devnull, AWS_SHARED_CREDENTIALS_FILE=os.devnull)
os.umask(0o022)


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    with running(tmp_path_factory.mktemp("cluster")) as cluster:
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
