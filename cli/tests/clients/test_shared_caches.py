"""Mounts that share their disk caches: `share_cache`."""

import mmap
import os
import re
import signal
import socket
import urllib.request
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
from machines import BINARY, MIB, eventually, files_with, free_port, run, running


class Mount:
    def __init__(self, cluster, options, region, machine):
        self.machine = machine or cluster.machine(f"client.{region}")
        self.point, self.cache = self.machine / "mount", self.machine / "cache"
        self.point.mkdir(exist_ok=True)
        options = f"cache_dir={self.cache},metrics=0,share_cache=on,{options}"
        self.process, self.ready = cluster.start(
            self.machine, "mount", "--foreground", "--region", region, "-o", options, self.point
        )
        self.address = self.ready.get("share_cache")

    def file(self, path):
        run(BINARY, "sync", self.point)
        return self.point / path.lstrip("/")

    def fetched(self):
        """The bytes that it has got from buckets."""
        with urllib.request.urlopen(self.ready["metrics"]) as response:
            text = response.read().decode()
        return sum(map(float, re.findall(r"(?m)^globalfs_mount_bucket_read_bytes_total\S* (\S+)", text)))

    def worker(self):
        return int(run("pgrep", "--parent", self.process.pid).stdout)

    def kill(self):
        worker = self.worker()
        self.process.kill()
        os.kill(worker, signal.SIGKILL)
        self.process.wait()
        run("umount", "--lazy", self.point)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.terminate()
        self.process.wait()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(tmp_path_factory.mktemp("shared-caches"), compacts=False) as cluster:
        yield cluster


def listed(cluster):
    return {mount["address"]: mount for mount in cluster.json("cache", "list")["mounts"]}


@contextmanager
def sharing(cluster, count, options="", region="eu", machine=None):
    with ExitStack() as stack:
        mounts = [stack.enter_context(Mount(cluster, options, region, machine)) for _ in range(count)]
        eventually("the list of mounts", lambda: {mount.address for mount in mounts} - {None} <= set(listed(cluster)))
        yield mounts


def new_file(cluster, size, directory="/us"):
    path, content = f"{directory}/file-{next(cluster.numbers)}", os.urandom(size)
    cluster.mounted(path).write_bytes(content)
    return path, content


def read_whole(file):
    return file.read_bytes()


def read_mapped(file):
    with file.open("rb") as opened, mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ) as mapping:
        return mapping[:]


@pytest.mark.parametrize("reader", [read_whole, read_mapped])
def test_mounts_that_load_one_file_at_once_fetch_it_once(cluster, reader):
    path, content = new_file(cluster, 48 * MIB)
    with sharing(cluster, 6) as mounts, ProcessPoolExecutor(6) as pool:
        assert all(found == content for found in pool.map(reader, [mount.file(path) for mount in mounts]))
        assert len(content) <= sum(mount.fetched() for mount in mounts) <= 1.5 * len(content)
        assert sum(mount["usage"]["served_bytes"] for mount in listed(cluster).values()) >= 4 * len(content)
    eventually("the mounts to be forgotten", lambda: not listed(cluster))


def test_later_mount_fetches_nothing_that_its_neighbour_has(cluster):
    """It becomes the supplier of half of the blobs."""
    path, content = new_file(cluster, 64 * MIB)
    with sharing(cluster, 1) as [first]:
        assert first.file(path).read_bytes() == content
        run(BINARY, "warmup", first.file(path))
        with sharing(cluster, 1) as [later]:
            assert later.file(path).read_bytes() == content
            assert later.fetched() == 0


def test_neighbour_with_a_damaged_cache_holds_up_no_later_mount(cluster):
    path, content = new_file(cluster, 64 * MIB)
    with sharing(cluster, 1) as [first]:
        run(BINARY, "warmup", first.file(path))
    for blob in [file for file in first.cache.rglob("*") if file.stat().st_size > MIB]:
        with blob.open("r+b") as file:
            file.write(b"damage")

    with sharing(cluster, 1, machine=first.machine) as [again], sharing(cluster, 1) as [later]:
        assert later.file(path).read_bytes() == content
        assert not [mount for mount in (again, later) if "slow" in (mount.machine / "log").read_text()]


def test_mounts_with_little_memory_do_not_wait_for_each_other(cluster):
    files = [new_file(cluster, 8 * MIB) for _ in range(12)]
    with sharing(cluster, 2, "memory=32MiB") as mounts, ThreadPoolExecutor(12) as pool:
        paths = [mounts[number % 2].file(path) for number, (path, _) in enumerate(files)]
        assert list(pool.map(read_whole, paths)) == [content for _, content in files]
        assert not [mount for mount in mounts if "slow" in (mount.machine / "log").read_text()]


@pytest.mark.parametrize("fault", ["killed", "stopped"])
def test_peer_that_fails_costs_no_read_and_is_forgotten(cluster, fault):
    path, content = new_file(cluster, 96 * MIB)
    with sharing(cluster, 3) as [victim, *others]:
        worker = victim.worker()
        with others[0].file(path).open("rb") as file:
            begin = file.read(MIB)
            victim.kill() if fault == "killed" else os.kill(worker, signal.SIGSTOP)
            try:
                assert begin + file.read() == content
                eventually("the mount to be forgotten", lambda: victim.address not in listed(cluster))
            finally:
                if fault == "stopped":
                    os.kill(worker, signal.SIGCONT)

        assert others[1].file(path).read_bytes() == content
        if fault == "stopped":
            eventually("the mount to return", lambda: victim.address in listed(cluster))


def test_restarted_mount_supplies_what_its_disk_has_and_damage_there_does_no_harm(cluster):
    path, content = new_file(cluster, 20 * MIB)
    with sharing(cluster, 1) as [first]:
        assert first.file(path).read_bytes() == content

    with sharing(cluster, 1, machine=first.machine) as [again]:
        with sharing(cluster, 1, "cache_size=0") as [reader]:
            assert reader.address is None
            assert reader.file(path).read_bytes() == content
            assert (again.fetched(), reader.fetched()) == (0, 0)

        for blob in [file for file in again.cache.rglob("*") if file.stat().st_size > MIB]:
            with blob.open("r+b") as file:
                file.write(b"damage")
        with sharing(cluster, 1, "cache_size=0") as [reader]:
            assert reader.file(path).read_bytes() == content


def test_reload_keeps_the_port_and_a_port_in_use_is_refused(cluster):
    port = free_port(socket.SOCK_DGRAM)
    path, content = new_file(cluster, 9 * MIB)
    with sharing(cluster, 1, f"share_cache={port}") as [mount]:
        assert mount.address == f"127.0.0.1:{port}"
        run(BINARY, "reload", mount.point)
        eventually("the new process to serve", lambda: listed(cluster).get(mount.address, {}).get("usage"))
        with sharing(cluster, 1, "cache_size=0") as [reader]:
            assert reader.file(path).read_bytes() == content
            assert reader.fetched() == 0

        (point := mount.machine / "second").mkdir()
        options = f"share_cache={port},cache_dir={point}.cache"
        command = [BINARY, "--config", mount.machine / "cluster.toml", "mount", "--region", "eu", "-o", options, point]
        assert "a free UDP port" in run(*command, code=9).stderr
        assert not point.is_mount()


def test_mounts_find_each_other_after_their_node_has_restarted_and_share_while_it_is_down(cluster):
    path, content = new_file(cluster, 9 * MIB)
    with sharing(cluster, 1) as [mount], sharing(cluster, 1, "cache_size=0") as [reader]:
        with reader.file(path).open("rb") as file, cluster.without_node("eu-1"):
            assert cluster.json("cache", "list")["regions_with_unknown_mounts"] == ["eu"]
            assert file.read() == content
            assert reader.fetched() == 0
        eventually("the mount to be listed again", lambda: mount.address in listed(cluster))


def test_regions_do_not_mix_and_encrypted_files_stay_ciphertext(cluster):
    directory = cluster.subvolume("--encrypt", "--key-saved")
    content = b"confidential " * MIB
    cluster.mounted(f"{directory}/secret").write_bytes(content)
    with sharing(cluster, 1) as [near], sharing(cluster, 1, region="us") as [far]:
        with sharing(cluster, 1, "cache_size=0") as [reader]:
            assert reader.file(f"{directory}/secret").read_bytes() == content
        assert near.fetched() >= len(content) and far.fetched() == 0
        assert not files_with(b"confidential", near.cache)


def test_supplier_asks_the_cache_nodes(cluster):
    path, content = new_file(cluster, 9 * MIB, "/us")
    _, cache_node = cluster.add_cache("us-c1", "us")
    try:
        with sharing(cluster, 2, region="us") as mounts:
            assert all(mount.file(path).read_bytes() == content for mount in mounts)
            assert sum(mount.fetched() for mount in mounts) == 0
            assert cluster.json("cache", "list")["caches"][0]["usage"]["served_bytes"] == len(content)
    finally:
        cluster.command("cache", "remove", "us-c1")
        cache_node.terminate()


def test_revoked_machine_is_dropped(cluster):
    cluster.command("identity", "issue", "stolen")
    with sharing(cluster, 1, "identity=stolen", machine=cluster.machine("client.stolen")) as [stolen]:
        cluster.command("identity", "revoke", "stolen")
        eventually("the mount to be dropped", lambda: stolen.address not in listed(cluster))
        stolen.kill()


def test_tenant_takes_no_part(cluster, monkeypatch):
    monkeypatch.setenv("GLOBALFS_TENANTS", str(cluster.root / "joined"))
    cluster.command("tenant", "create", "acme", "--write", cluster.subvolume())
    run(BINARY, "join", "--name", "gpu-1", input=cluster.command("tenant", "token", "acme").stdout)
    (point := cluster.root / "of-tenant").mkdir()
    refusal = run(BINARY, "mount", "--region", "eu", "-o", "tenant=acme,share_cache=on", point, code=7)
    assert "cannot share" in refusal.stderr


def test_certificate_of_a_mirror_shares_only_in_its_own_region(tmp_path):
    with running(tmp_path) as cluster:
        cluster.command("region", "set", "ap", "--access", "read")
        eventually("the nodes to know the mirror", lambda: is_refused_in_eu(cluster))
        with sharing(cluster, 1, region="ap"):
            assert [mount["region"] for mount in listed(cluster).values()] == ["ap"]


def is_refused_in_eu(cluster):
    with Mount(cluster, "identity=ap,ro", "eu", cluster.machine("client.ap")) as intruder:
        return "may not share" in " ".join(intruder.ready.get("warnings", []))
