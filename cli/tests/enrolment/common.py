import itertools
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from lifetime.failures import eventually
from lifetime.services import Node


def on_folder(cluster, region):
    return ["--bucket", cluster.site.root / "buckets" / region]


def grow(cluster, count, *options):
    """The servers join at once."""
    token = cluster.token("--uses", count)
    nodes = [cluster.blank(Node) for _ in range(count)]
    for node in nodes:
        node.start("join", *cluster.place(), *options, stdin=token)
    return [cluster.adopt(node) for node in nodes]


def refusal(cluster, code, command, *options, token=""):
    """What a new machine is told."""
    machine = cluster.blank(Node)
    machine.start(command, *options, stdin=token)
    assert not machine.has_started()
    assert machine.process.returncode == code, machine.log.read_text()
    assert not (machine.folder / "cluster.toml").exists()
    return machine.log.read_text()


@contextmanager
def writer(mount, directory):
    """Fails if any write does. Yields the files that were acknowledged, of which there are at least three in the end."""
    written = {}
    done = threading.Event()

    def write():
        for number in itertools.takewhile(lambda _: not done.wait(0.3), itertools.count()):
            content = os.urandom(9000)
            mount.local(f"{directory}/{number}").write_bytes(content)
            written[f"{directory}/{number}"] = content

    mount.local(directory).mkdir()
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write)
        try:
            yield written
            eventually("some writes", lambda: len(written) >= 3 or writing.done())
        finally:
            done.set()
        writing.result()
    assert written


def read_anew(cluster, region, files):
    with cluster.visit(region) as mount:
        assert not [path for path, content in files.items() if mount.local(path).read_bytes() != content]
