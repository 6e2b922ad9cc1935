import os
import shutil
from pathlib import Path

import pytest
from lifetime.cluster import Cluster
from lifetime.machines import Site


@pytest.fixture
def sites(tmp_path):
    """Makes an empty site, and closes the one before."""
    made = []

    def close():
        while made:
            made[-1].close()
            shutil.rmtree(made.pop().root)

    def make():
        close()
        logs = tmp_path / f"logs-{len(list(tmp_path.iterdir()))}"
        logs.mkdir()
        made.append(Site(Path(os.environ["GLOBALFS_BINARY"]), tmp_path / "site", logs))
        return made[-1]

    yield make
    close()


@pytest.fixture
def cluster(sites):
    cluster = Cluster(sites())
    cluster.found()
    return cluster
