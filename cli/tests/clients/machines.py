"""A cluster of three regions. Each process has a directory with only cluster.toml and its own certificate."""

import ctypes
import errno
import itertools
import json
import os
import random
import re
import shutil
import socket
import subprocess
import time
from contextlib import contextmanager, suppress
from datetime import datetime
from pathlib import Path

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

BINARY = Path(os.environ["GLOBALFS_BINARY"])
REGIONS = ["us", "eu", "ap"]
MIB = 1 << 20
# The backup takes a page of it for each segment, which is some MiB in a long session.
SMALL_BUCKET_BYTES = 32 * MIB
NODE = ["node", "--audit", "audit.jsonl", "--audit-reads", "--name"]
# Below those that the kernel and the other tests choose, so a port stays free while its node is down.
PORTS = itertools.cycle(random.sample(range(5000, 9000), 4000))
# Seconds. Only a hang reaches them, however busy the machine is. The same as in lifetime/failures.py.
PATIENCE = 180
# Seconds, for a timeout of the program that a test must sit out, and that a stall of the machine must not reach.
SHORT_TIMEOUT = 10


def run(*command, code=0, **options):
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False, **options)
    assert done.returncode == code, f"{command} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done


def eventually(what, check, seconds=PATIENCE):
    began = time.monotonic()
    while not (found := check()):
        waited = time.monotonic() - began
        assert waited < seconds, f"waited in vain for {what}"
        # Many checks start a process. This prolongs a wait by a tenth.
        time.sleep(min(0.02 + waited / 10, 1))
    return found


def soon(what, check, looks=200):
    """For what a timeout of a minute would bring about anyway. Looks are counted, because a stall uses up none."""
    for _ in range(looks):
        if check():
            return
        time.sleep(0.1)
    raise AssertionError(f"looked in vain for {what}")


def free_port(kind=socket.SOCK_STREAM):
    for port in itertools.islice(PORTS, 1000):
        with socket.socket(type=kind) as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port
    raise AssertionError("no port is free")


@contextmanager
def refused(status, code):
    with pytest.raises(ClientError) as caught:
        yield
    response = caught.value.response
    assert (response["ResponseMetadata"]["HTTPStatusCode"], response["Error"]["Code"]) == (status, code), response


@contextmanager
def fails(number):
    with pytest.raises(OSError) as caught:
        yield
    assert caught.value.errno == number, caught.value


def files_with(text, directory):
    matches = []
    for path in directory.rglob("*"):
        # The backup replaces its objects meanwhile.
        with suppress(FileNotFoundError):
            if path.is_file() and text in path.read_bytes():
                matches.append(path)
    return matches


def fsx(file):
    """Starts it."""
    return subprocess.Popen([os.environ["GLOBALFS_FSX"], "-N", "800", "-S", "1", "-P", file.parent.parent, file])


def s3_client(endpoint, key, verify=None):
    once = {"retries": {"total_max_attempts": 1}, "connect_timeout": PATIENCE, "read_timeout": PATIENCE}
    config = Config(signature_version="s3v4", max_pool_connections=300, **once)
    keys = {"aws_access_key_id": key["access_key"], "aws_secret_access_key": key["secret_key"]}
    return boto3.client("s3", "us-east-1", endpoint_url=endpoint, config=config, verify=verify, **keys)


def read(s3, bucket, key, **options):
    return s3.get_object(Bucket=bucket, Key=key, **options)["Body"].read()


def keys_in(s3, bucket, operation="list_objects_v2", **options):
    """Keys and common prefixes, in the order of the pages."""
    found = []
    for page in s3.get_paginator(operation).paginate(Bucket=bucket, **options):
        keys = [one["Key"] for one in page.get("Contents", [])]
        assert keys == sorted(keys)
        found += sorted(keys + [one["Prefix"] for one in page.get("CommonPrefixes", [])])
    return found


class Gateway:
    def __init__(self, cluster, region, *options, keys=None, deadline=None):
        self.machine = cluster.machine(f"client.{region}")
        if deadline:
            config = self.machine / "cluster.toml"
            config.write_text(re.sub(r"(?m)^deadline = .*", f'deadline = "{deadline}s"', config.read_text()))
        self.keys = Path(shutil.copy(keys or cluster.operator / "gateway.keys", self.machine))
        fixed = ["--region", region, "--keys", self.keys, "--listen", 0, "--metrics", 0]
        self.process, ready = cluster.start(self.machine, "gateway", *fixed, *options)
        self.endpoint, self.metrics, self.key = ready["endpoint"], ready["metrics"], cluster.key
        self.port = int(self.endpoint.rsplit(":", 1)[1])
        self.s3 = s3_client(self.endpoint, self.key)
        self.variables = {
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_ACCESS_KEY_ID": self.key["access_key"],
            "AWS_SECRET_ACCESS_KEY": self.key["secret_key"],
            "AWS_REGION": "us-east-1",
        }

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.terminate()
        self.process.wait()


class Cluster:
    """The bucket of `ap` is small, so that tests can fill it."""

    def __init__(self, root):
        self.root, self.operator, self.mount = root, root / "operator", root / "mount"
        self.processes, self.nodes, self.numbers = [], {}, itertools.count()

    def found(self, *options, session="1m", compacts=True):
        buckets = self.root / "buckets/{region}"
        run(BINARY, "init", self.operator, "--regions", ",".join(REGIONS), "--bucket", buckets, *options)
        (self.root / "buckets/ap").mkdir(parents=True, exist_ok=True)
        run("mount", "-t", "tmpfs", "-o", f"size={SMALL_BUCKET_BYTES},mode=700", "small", self.root / "buckets/ap")
        config, wan = self.operator / "cluster.toml", self.root / "net.wan"
        wan.write_text(f"regions {' '.join(REGIONS)}\nrtt * * 4ms\n")
        text = re.sub(r"127.0.0.1:\d+", lambda _: f"127.0.0.1:{free_port(socket.SOCK_DGRAM)}", config.read_text())
        text = re.sub(r"(?m)^session = .*", f'session = "{session}"', text)
        if not compacts:
            text = text.replace("[limits]\n", '[limits]\ncompact = "0"\n')
        config.write_text(f'{text}[wan]\nfile = "{wan}"\n')
        machines = {f"{region}-1": self.machine(f"node.{region}-1") for region in REGIONS}
        for name, machine in machines.items():
            shutil.copy(self.operator / "tls/content.keys", machine / "tls")
            self.nodes[name] = machine, self.spawn(machine, *NODE, name, "--found")
        self.insist("place", "apply")
        self.key = self.json(
            "gateway", "key", "add", "test", "--keys", self.operator / "gateway.keys", "--owner", "7:8"
        )
        self.mount.mkdir()
        self.start(
            self.machine("client.us"), "mount", "--foreground", "--region", "us", "-o", "cache_size=0", self.mount
        )

    def machine(self, certificate):
        machine = self.root / f"{certificate}-{next(self.numbers)}"
        (machine / "tls").mkdir(parents=True)
        for file in ["cluster.toml", "tls/ca.crt", f"tls/{certificate}.crt", f"tls/{certificate}.key"]:
            shutil.copy(self.operator / file, machine / file)
        return machine

    def spawn(self, machine, *arguments):
        command = [BINARY, "--config", "cluster.toml", *arguments, "--die-with", os.getpid()]
        with (machine / "log").open("a") as log:
            process = subprocess.Popen(list(map(str, command)), cwd=machine, stdout=subprocess.PIPE, stderr=log)
        self.processes.append(process)
        return process

    def start(self, machine, *arguments):
        process = self.spawn(machine, *arguments)
        line = process.stdout.readline()
        assert line.startswith(b"ready "), (machine / "log").read_text()
        return process, json.loads(line.removeprefix(b"ready "))

    def command(self, *arguments, **options):
        """The operator has no mount, so paths in the mount become paths in the volume."""
        arguments = [str(argument).removeprefix(str(self.mount)) for argument in arguments]
        return run(BINARY, "--config", self.operator / "cluster.toml", *arguments, **options)

    def insist(self, *arguments):
        """For a command that gives up when a node stalls for some seconds, and that is then to be repeated."""
        command = [BINARY, "--config", self.operator / "cluster.toml", *arguments]

        def succeeds():
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            print(done.stderr, end="")
            assert done.returncode in (0, 4, 6), f"{arguments} exited with {done.returncode}"
            return done.returncode == 0

        eventually(f"{arguments} to succeed", succeeds)

    def json(self, *arguments):
        return json.loads(self.command(*arguments, "--json").stdout)

    def switch_history_off(self) -> None:
        """With the backup, which needs it."""
        self.command("backup", "off", "--yes")
        self.command("history", "off", "--yes")

    def await_backup(self) -> None:
        """Until a restore would bring back all that was acknowledged."""
        now = time.time()
        command = [BINARY, "--config", self.operator / "cluster.toml", "backup", "status", "--json"]

        def has_passed() -> bool:
            reached = json.loads(subprocess.run(command, capture_output=True, check=False).stdout)["restorable_to"]
            return reached is not None and datetime.fromisoformat(reached).timestamp() > now + 1

        eventually("the backup to advance", has_passed)

    def mounted(self, path):
        """A path in the mount, which has then seen all that was acknowledged anywhere."""
        run(BINARY, "sync", self.mount)
        return self.mount / path.lstrip("/")

    @contextmanager
    def mounting(self, options, machine=None, region="eu"):
        """A further mount. Its log and disk cache are beside its mount point."""
        machine = machine or self.machine(f"client.{region}")
        point = machine / f"mount-{next(self.numbers)}"
        point.mkdir()
        options = f"cache_dir={point}.cache,{options}"
        process, _ = self.start(machine, "mount", "--foreground", "--region", region, "-o", options, point)
        try:
            yield point
        finally:
            process.terminate()
            process.wait()

    def subvolume(self, *options, region="eu"):
        path = f"/{region}/team-{next(self.numbers)}"
        self.command("subvolume", "create", path, *options)
        self.mounted(path).chmod(0o777)
        return path

    def add_cache(self, name, region="eu"):
        address = f"127.0.0.1:{free_port(socket.SOCK_DGRAM)}"
        self.command("cache", "add", name, "--region", region, "--address", address)
        machine = self.machine(f"node.{name}")
        return machine, self.start(machine, "cache", "--name", name, "--dir", "cache", "--size", "1GiB")[0]

    def audit(self, node="eu-1", **wanted):
        lines = (self.nodes[node][0] / "audit.jsonl").read_text().split("\n")[:-1]
        return [line for line in map(json.loads, lines) if wanted.items() <= line.items()]

    def blobs(self):
        return {path.name for path in (self.root / "buckets").rglob("????-*-*")}

    def status(self):
        command = [BINARY, "--config", self.operator / "cluster.toml", "status", "--json"]
        return json.loads(subprocess.run(command, capture_output=True, check=False).stdout)

    @contextmanager
    def without_node(self, name, *options):
        """It comes back with the options."""
        machine, process = self.nodes[name]
        process.kill()
        process.wait()
        try:
            yield
        finally:
            self.nodes[name] = machine, self.start(machine, *NODE, name, *options)[0]

    @contextmanager
    def with_cut(self, one, other):
        """Running processes notice it a moment later."""
        wan = self.root / "net.wan"

        def replace(text):
            # No process may read half a file.
            wan.with_suffix(".new").write_text(text)
            wan.with_suffix(".new").replace(wan)

        whole = wan.read_text()
        replace(f"{whole}cut {one} {other}\n")
        try:
            yield
        finally:
            replace(whole)

    @contextmanager
    def with_full_bucket(self):
        """That of `ap`."""
        ballast = self.root / "buckets/ap/ballast"
        with fails(errno.ENOSPC):
            ballast.write_bytes(bytes(SMALL_BUCKET_BYTES + MIB))
        try:
            yield
        finally:
            ballast.unlink()

    def stop(self):
        for process in reversed(self.processes):
            process.terminate()
            process.wait()
        subprocess.run(["umount", "--lazy", self.root / "buckets/ap"], check=False)


def copy_file_range(source, target, length):
    """From the start of one file to the start of another. Portable builds of Python lack `os.copy_file_range`."""
    offsets = [ctypes.byref(ctypes.c_int64(0)) for _ in range(2)]
    libc = ctypes.CDLL(None, use_errno=True)
    copied = libc.copy_file_range(source, offsets[0], target, offsets[1], ctypes.c_size_t(length), 0)
    if copied < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return copied


@contextmanager
def running(root, *options, **settings):
    cluster = Cluster(root)
    try:
        cluster.found(*options, **settings)
        yield cluster
        cluster.command("fsck", "--online")
    finally:
        cluster.stop()
