"""GlobalFS and JuiceFS, each with an S3 server of its own, and what a piece of work costs there."""

import contextlib
import functools
import itertools
import json
import os
import re
import shutil
import signal
import tempfile
import time
import urllib.request
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import protection
from processes import run, start, wait_for

MIB = 1 << 20
ACCESS_KEY, SECRET_KEY = "benchmark", "benchmark-secret"
# Prefetches that are still in flight after the work count among its requests.
PREFETCH_SECONDS = 1


@dataclass
class Cost:
    """The time of a row, with its requests and bytes at the S3 server. Some rows have only a size."""

    mib: float
    seconds: float | None = None
    requests: int | None = None

    def __str__(self) -> str:
        size = f"{self.mib:,.0f}" if self.mib >= 10 else f"{self.mib:.1f}"
        return size if self.seconds is None else f"{self.seconds:.2f}, {self.requests:,}, {size}"


def use_static_keys() -> None:
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        del os.environ[name]
    os.environ.update(AWS_ACCESS_KEY_ID=ACCESS_KEY, AWS_SECRET_ACCESS_KEY=SECRET_KEY)


@functools.cache
def trusted_certificate(directory: Path) -> list[Path]:
    """A certificate for 127.0.0.1 and its key. Programs that start later trust it."""
    files = [directory / "s3.crt", directory / "s3.key"]
    new = ["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc", "-subj", "/CN=s3"]
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    run("openssl", *new, *extensions, "-out", files[0], "-keyout", files[1])
    os.environ["SSL_CERT_FILE"] = str(files[0])
    return files


class System(ABC):
    """A file system on the bucket `data` of an S3 server at `port`."""

    name: str
    port: int

    def __init__(self, parent: Path, binary: Path, server: Path, is_https: bool = False) -> None:
        self.directory, self.binary = parent / self.name, binary
        self.bucket, self.endpoint = self.directory / "s3/data", f"http{'s' * is_https}://127.0.0.1:{self.port}"
        self.mount_point = self.directory / "mount"
        self.bucket.mkdir(parents=True)
        self.mount_point.mkdir()
        use_static_keys()
        tls = trusted_certificate(parent) if is_https else []
        start(self.directory / "s3.log", server, self.bucket.parent, f"127.0.0.1:{self.port}", *tls)
        wait_for("the S3 server", lambda: run("ss", "--no-header", "--listening", "--tcp", f"sport = {self.port}"))
        self.create()

    @abstractmethod
    def create(self) -> None:
        """Starts the servers of the metadata, with an empty file system."""

    @abstractmethod
    def mount(self, cache: Path, options: str) -> tuple[Path, int]:
        """Returns the directory to work in and the mount's process id. `options` are those of GlobalFS."""

    def totals(self) -> dict[str, int]:
        with urllib.request.urlopen(f"{self.endpoint}/_totals") as response:
            return dict(json.load(response))

    def stored_mib(self) -> float:
        """Of file contents. The backup of the metadata is left out, because JuiceFS makes none here."""
        without_backup = ["-path", self.bucket / "meta", "-prune", "-o"]
        sizes = run("find", self.bucket, "-ignore_readdir_race", *without_backup, "-type", "f", "-printf", "%s\\n")
        return sum(map(int, sizes.split())) / MIB

    @contextlib.contextmanager
    def mounted(self, options: str = "") -> Iterator[tuple[Path, int]]:
        cache = Path(tempfile.mkdtemp(prefix="cache-", dir=self.directory))
        yield self.mount(cache, options)
        run(self.binary, "umount", self.mount_point)
        shutil.rmtree(cache, ignore_errors=True)

    def measure(self, work: Callable[[Path], None], options: str = "") -> Cost:
        with self.mounted(options) as (root, _):
            return self.cost(lambda: work(root))

    def cost(self, work: Callable[[], None]) -> Cost:
        # Otherwise the row pays for the writeback of the one before it.
        os.sync()
        before, began = self.totals(), time.monotonic()
        work()
        seconds = time.monotonic() - began
        time.sleep(PREFETCH_SECONDS)
        after = self.totals()
        return Cost((after["bytes"] - before["bytes"]) / MIB, seconds, after["requests"] - before["requests"])

    def start_mount(self, *arguments: object) -> int:
        process = start(self.directory / "mount.log", self.binary, *arguments, self.mount_point)
        wait_for(f"the mount of {self.name}", self.mount_point.is_mount)
        return int(process.pid)


class GlobalFS(System):
    """One node with history and the backup, whose requests count in the rows.

    Its collector deletes blobs 10 s after they have left history. The sweep is off: its listings belong to no row.
    """

    name, port = "GlobalFS", 9001
    cache_ports = itertools.count(9003)
    region = "near"

    def create(self) -> None:
        self.config = self.directory / "cluster/cluster.toml"
        bucket = f'{{ url = "s3://data", endpoint = "{self.endpoint}", allow_http = true, region = "us-east-1" }}'
        run(self.binary, "init", self.config.parent, "--regions", "near", "--bucket", bucket)
        for key, value in {"collect": '"10s"', "sweep_rate": "0"}.items():
            self.config.write_text(re.sub(rf"(?m)^(# )?{key} = .*", f"{key} = {value}", self.config.read_text()))
        self.found()
        protection.switch_on(self.binary, self.config)

    def found(self, timeout: float = 120) -> None:
        self.node = self.serve("node", "--name", "near-1", "--found")
        wait_for("the node", lambda: self.command("place", "apply") is not None, timeout)

    def command(self, *arguments: object) -> str:
        return str(run(self.binary, "--config", self.config, *arguments))

    def serve(self, *arguments: object) -> int:
        return int(start(self.directory / f"{arguments[0]}.log", self.binary, "--config", self.config, *arguments).pid)

    def mount(self, cache: Path, options: str) -> tuple[Path, int]:
        options = f"cache_dir={cache},{options}".rstrip(",")
        pid = self.start_mount("--config", self.config, "mount", "--foreground", "--region", self.region, "-o", options)
        # The worker has the memory, and an unmount ends both processes.
        return self.mount_point / "near", int(run("pgrep", "--parent", pid))

    @contextlib.contextmanager
    def from_another_region(self) -> Iterator[None]:
        """Mounts are in a region whose own bucket is empty. Only the price of the bytes differs, not the delay."""
        if not (bucket := self.directory / "far").exists():
            bucket.mkdir()
            self.command("region", "add", "far", "--bucket", bucket, "--no-follow")
            self.command("identity", "issue", "far")
        self.region = "far"
        yield
        self.region = "near"

    @contextlib.contextmanager
    def cache_node(self) -> Iterator[int]:
        """Runs a cache node, and yields its process id."""
        name = f"cache-{(port := next(self.cache_ports))}"
        self.command("cache", "add", name, "--region", "near", "--address", f"127.0.0.1:{port}")
        pid = self.serve("cache", "--name", name, "--dir", self.directory / name, "--size", "20GiB")
        wait_for("the cache node", lambda: name in (self.directory / "cache.log").read_text())
        yield pid
        self.command("cache", "remove", name)
        os.kill(pid, signal.SIGTERM)
        shutil.rmtree(self.directory / name, ignore_errors=True)


class JuiceFS(System):
    """One Redis that flushes every write. There is no trash, so unused objects are deleted at once."""

    name, port = "JuiceFS", 9002
    metadata = "redis://127.0.0.1:6379/0"

    def create(self) -> None:
        durable = ["--dir", self.directory, "--save", "", "--appendonly", "yes", "--appendfsync", "always"]
        self.redis = int(start(self.directory / "redis.log", "redis-server", *durable).pid)
        wait_for("Redis", lambda: run("redis-cli", "ping"))
        keys = ["--access-key", ACCESS_KEY, "--secret-key", SECRET_KEY]
        storage = ["--storage", "minio", "--bucket", f"{self.endpoint}/data", *keys]
        run(self.binary, "format", *storage, "--trash-days", 0, self.metadata, "compared")

    def mount(self, cache: Path, options: str) -> tuple[Path, int]:
        quiet = ["--no-usage-report", "--backup-meta", 0]
        caching = ["--cache-size", 0] if options == "cache_size=0" else ["--cache-dir", cache]
        pid = self.start_mount("mount", *quiet, *caching, self.metadata)
        return self.mount_point, int(run("pgrep", "--parent", pid))
