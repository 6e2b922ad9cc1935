"""The kinds of machines."""

import os
import signal
from pathlib import Path
from typing import Any

import boto3  # type: ignore
from botocore.config import Config  # type: ignore

from .failures import PATIENCE, eventually
from .machines import ANY_CODE, Machine


class Node(Machine):
    def boot(self, *options: str) -> None:
        self.start("node", "--name", self.name, *options)


class Cache(Machine):
    def boot(self) -> None:
        self.start("cache", "--name", self.name, "--dir", "cache", "--size", "64MiB")
        self.ready()


class Mount(Machine):
    # The directory of the volume that it shows.
    top = ""
    options = ""

    @property
    def point(self) -> Path:
        return self.folder / "mnt"

    def boot(self) -> None:
        self.point.mkdir(exist_ok=True)
        self.start("mount", "--foreground", "--region", self.region, "-o", self.options, self.point)
        self.ready()

    def local(self, path: str) -> Path:
        return self.point / path.removeprefix(self.top).lstrip("/")

    def catch_up(self) -> None:
        self.run("sync", self.point)

    def unmount(self) -> None:
        self.run("umount", self.point)
        eventually("an unmounted mount to end", lambda: not self.is_running())
        self.process = None

    def kill_worker(self) -> None:
        self.site.note(f"{self.name}: kill -9 the mount's worker")
        [worker] = self.children()
        os.kill(worker, signal.SIGKILL)
        eventually("a new worker", lambda: set(self.children()) - {worker})

    def kill(self) -> None:
        if self.process is not None:
            super().kill()
            self.run("umount", "--force", self.point, codes=ANY_CODE)


class Gateway(Machine):
    s3: Any
    endpoint: str
    credentials: dict[str, str]

    def boot(self, key: dict[str, str], buckets: dict[str, str]) -> None:
        served = [f"--bucket={name}={path}" for name, path in buckets.items()]
        cache = ["--cache-dir", "cache", "--cache-size", "64MiB"]
        self.start("gateway", "--region", self.region, "--keys", "gateway.keys", "--listen", 0, *cache, *served)
        self.endpoint = self.ready()["endpoint"]
        self.credentials = {"AWS_ACCESS_KEY_ID": key["access_key"], "AWS_SECRET_ACCESS_KEY": key["secret_key"]}
        self.s3 = boto3.client(
            "s3",
            "us-east-1",
            endpoint_url=self.endpoint,
            config=Config(
                signature_version="s3v4", retries={"total_max_attempts": 1}, proxies={}, read_timeout=PATIENCE
            ),
            **{name.lower(): value for name, value in self.credentials.items()},
        )
